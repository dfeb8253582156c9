package rest

import (
	"context"
	"io"
	"log/slog"
	"net/http"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

func TestTextStream(t *testing.T) {
	mux := http.NewServeMux()
	api := New(mux, Config{Logger: slog.New(slog.DiscardHandler), Prefixes: []string{"/"}})
	lines, closed := make(chan string), make(chan struct{})
	Register(api, Operation{Method: "GET", Path: "/log", ID: "log", Access: Public, Produces: "text/plain"},
		func(context.Context, *struct{}) (*Stream, error) {
			return TextStream(func(ctx context.Context) ([][]byte, error) {
				select {
				case l, ok := <-lines:
					if !ok {
						return nil, io.EOF
					}
					return [][]byte{[]byte(l)}, nil
				case <-ctx.Done():
					return nil, ctx.Err()
				}
			}, func() { close(closed) }), nil
		})
	addr, _ := startServer(t, mux, ServeOptions{})
	r, err := http.Get("http://" + addr + "/log")
	if err != nil {
		t.Fatal(err)
	}
	defer r.Body.Close()
	if kind := r.Header.Get("Content-Type"); kind != "text/plain; charset=utf-8" {
		t.Errorf("type %q", kind)
	}
	first := make([]byte, len("one\n"))
	lines <- "one"
	if _, err := io.ReadFull(r.Body, first); err != nil || string(first) != "one\n" {
		t.Errorf("%q, %v", first, err)
	}
	lines <- "two"
	close(lines)
	if rest, err := io.ReadAll(r.Body); err != nil || string(rest) != "two\n" {
		t.Errorf("%q, %v", rest, err)
	}
	wait.Receive(t, "close", closed)
}
