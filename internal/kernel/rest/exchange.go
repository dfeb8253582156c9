package rest

import (
	"bytes"
	"io"
	"net/http"
	"time"

	"github.com/danielgtaylor/huma/v2"
)

// exchange implements [huma.Context]. The request body has already been read. The response is
// buffered, so that a late error can still replace it.
type exchange struct {
	humaContext
	r      *http.Request
	w      *response
	body   []byte
	status int
	// problemStatus is the status of an error response. It overrides the status that huma sets.
	problemStatus int
	out           *bytes.Buffer
	// streamed is set when the handler writes directly to w.
	streamed bool
	// reauthorize returns an error if the caller has lost access since the request began. An
	// empty access stands for that of the operation.
	reauthorize func(Access) error
	// handled is called before the response starts. It stops the handler's timeout and releases what
	// [acquireHandler] acquired. It is idempotent.
	handled func()
}

// humaContext names the embedded field, which would otherwise hide the Context method.
type humaContext = huma.Context

func (x *exchange) BodyReader() io.Reader { return bytes.NewReader(x.body) }
func (x *exchange) SetStatus(code int)    { x.status = code }
func (x *exchange) Status() int           { return x.status }
func (x *exchange) BodyWriter() io.Writer { return x.out }

// SetReadDeadline does nothing, because the body has already been read.
func (x *exchange) SetReadDeadline(time.Time) error { return nil }

func (x *exchange) Header(name string) string {
	// The media type has already been checked; huma uses it only to choose a codec.
	if name == "Content-Type" || name == "Accept" {
		return "application/json"
	}
	return x.r.Header.Get(name)
}
