package rest_test

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/memnet"
)

// drip writes n blocks of 1 MiB, each after a pause.
func drip(w io.Writer, n int, pause time.Duration) (err error) {
	for block := make([]byte, 1<<20); n > 0 && err == nil; n-- {
		<-time.After(pause)
		_, err = w.Write(block)
	}
	return err
}

func TestBulkLimitsOnlyStalls(t *testing.T) {
	const blocks, stall = 6, time.Minute // more than the memory of anonymous clients
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		out, body := rest.Bulk(w, r, stall)
		if _, err := io.Copy(io.Discard, body); err != nil {
			http.Error(w, "stalled", http.StatusBadRequest)
			return
		}
		<-time.After(2 * stall) // such as syncing a large file
		if r.Context().Err() == nil {
			_ = drip(out, blocks, stall/2)
		}
	})
	for _, http2 := range []bool{false, true} {
		t.Run(fmt.Sprint("http2=", http2), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				var network memnet.Network
				l, err := network.Listen("tcp", "127.0.0.1:80")
				if err != nil {
					t.Fatal(err)
				}
				protocols := &http.Protocols{}
				protocols.SetHTTP1(!http2)
				protocols.SetUnencryptedHTTP2(http2)
				server := rest.NewServer(handler, rest.ServeOptions{})
				server.Protocols = protocols
				go func() { _ = server.Serve(l) }()
				defer server.Close()
				client := &http.Client{Transport: &http.Transport{DialContext: network.Dial, Protocols: protocols}}
				put := func(pause time.Duration) string {
					r, w := io.Pipe()
					done := make(chan struct{})
					go func() { w.CloseWithError(drip(w, blocks, pause)); close(done) }()
					defer func() { _ = r.Close(); <-done }()
					req, _ := http.NewRequestWithContext(t.Context(), http.MethodPut, "http://127.0.0.1/", r)
					resp, err := client.Do(req)
					if err != nil {
						t.Fatal(err)
					}
					defer resp.Body.Close()
					body, _ := io.ReadAll(resp.Body)
					return string(body)
				}
				if got := put(stall / 2); len(got) != blocks<<20 {
					t.Errorf("a slow transfer returned %d bytes: %.50q", len(got), got)
				}
				if got := put(2 * stall); !strings.HasPrefix(got, "stalled") {
					t.Errorf("a stalled transfer returned %.50q", got)
				}
			})
		})
	}
}
