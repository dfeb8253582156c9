package rest

import (
	"bufio"
	"context"
	"net"
	"net/http"
	"strconv"
)

// response records the status and size of a response.
type response struct {
	http.ResponseWriter
	status int
	bytes  int64
	// streamed excludes the request from the latency histogram.
	streamed bool
	metrics  *Metrics
}

// statusClientGone is logged when the client disconnects before the response.
const statusClientGone = 499

// abort ends a request whose client has disconnected, by panicking with [http.ErrAbortHandler].
func (w *response) abort() {
	if w.status == 0 {
		w.status = statusClientGone
	}
	panic(http.ErrAbortHandler)
}

func (w *response) WriteHeader(status int) {
	if w.status == 0 && status >= 200 {
		w.status = status
	}
	w.ResponseWriter.WriteHeader(status)
}

func (w *response) Write(p []byte) (int, error) {
	if w.status == 0 {
		w.status = http.StatusOK
	}
	n, err := w.ResponseWriter.Write(p)
	w.bytes += int64(n)
	return n, err
}

// Hijack implements [http.Hijacker] for protocol upgrades.
func (w *response) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	conn, rw, err := http.NewResponseController(w.ResponseWriter).Hijack()
	if err == nil {
		w.status, w.streamed = http.StatusSwitchingProtocols, true
	}
	return conn, rw, err
}

// Unwrap supports [http.ResponseController].
func (w *response) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *response) writeJSON(ctx context.Context, status int, mediaType string, v any) {
	body, err := EncodeEvent(v)
	if err != nil {
		panic(err)
	}
	w.Header().Set("Content-Type", mediaType)
	w.writeBody(ctx, status, append(body, '\n'))
}

func (w *response) writeBody(ctx context.Context, status int, body []byte) {
	if status != http.StatusNoContent && status != http.StatusNotModified {
		w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	} else {
		body = nil
	}
	beginResponse(ctx)
	w.WriteHeader(status)
	if len(body) > 0 {
		defer Hold(ctx, cap(body))()
		_, _ = w.Write(body) // fails only if the client has disconnected
	}
}
