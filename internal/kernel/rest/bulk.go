package rest

import (
	"context"
	"io"
	"net/http"
	"time"
)

// Bulk lifts the overall time limits of a request; instead, each read and write must finish within
// stall. It also exempts the request body from the caller's memory limit.
//
// Bulk is for handlers added with [API.Handle] that have authenticated the caller and stream a large
// file. They must use the returned writer and reader instead of w and r.Body. The transfer fails once
// the server begins to shut down.
func Bulk(w http.ResponseWriter, r *http.Request, stall time.Duration) (http.ResponseWriter, io.Reader) {
	if a := admissionFrom(r.Context()); a != nil {
		a.bulk.Store(true)
	}
	b := &bulk{ResponseWriter: w, r: r, control: http.NewResponseController(w), stall: stall}
	if r.ContentLength != 0 {
		_ = b.control.SetReadDeadline(time.Now().Add(stall))
	}
	_ = b.control.SetWriteDeadline(time.Time{})
	return b, b
}

type bulk struct {
	http.ResponseWriter
	r       *http.Request
	control *http.ResponseController
	stall   time.Duration
}

func (b *bulk) Read(p []byte) (int, error) {
	if err := b.begin(b.control.SetReadDeadline); err != nil {
		return 0, err
	}
	n, err := b.r.Body.Read(p)
	if err == nil || err == io.EOF {
		_ = b.control.SetReadDeadline(time.Time{}) // the handler's own work is not a stall
	}
	return n, err
}

func (b *bulk) Write(p []byte) (int, error) {
	if err := b.begin(b.control.SetWriteDeadline); err != nil {
		return 0, err
	}
	return b.ResponseWriter.Write(p)
}

func (b *bulk) begin(setDeadline func(time.Time) error) error {
	_ = setDeadline(time.Now().Add(b.stall))
	select {
	case <-Draining(b.r.Context()):
		return Unavailable("the server is shutting down; try again")
	default:
		return context.Cause(b.r.Context())
	}
}
