package s3_test

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/metal/snapshot/s3"
)

// body is larger than the socket buffers.
var body = bytes.NewReader(make([]byte, 16<<20))

// The server ignores Expect, responds without reading the body, and closes the connection.
func TestEarlyErrorResponse(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			if r, err := http.ReadRequest(bufio.NewReader(c)); err == nil {
				_, _ = io.CopyN(io.Discard, r.Body, 1<<20)
			}
			_, _ = io.WriteString(c, "HTTP/1.1 403 Forbidden\r\nContent-Length: 40\r\n\r\n<Error><Code>AccessDenied</Code></Error>")
			_ = c.Close()
		}
	}()
	_, err = s3.Client{}.PutPart(t.Context(), "http://"+l.Addr().String()+"/?X-Amz-Signature=secret", body, 0, body.Size())
	var response *s3.Error
	if !errors.As(err, &response) || response.Status != http.StatusForbidden || response.Code != "AccessDenied" || strings.Contains(err.Error(), "secret") {
		t.Errorf("error = %v, want AccessDenied", err)
	}
}

func TestMetadataAddressIsRefusedPermanently(t *testing.T) {
	_, err := s3.Client{}.PutPart(t.Context(), "http://169.254.169.254/", body, 0, 1)
	if refusal, ok := errors.AsType[*s3.Error](err); !ok || !refusal.Permanent() {
		t.Errorf("got %v, want a permanent error", err)
	}
}
