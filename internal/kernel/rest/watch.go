package rest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strconv"
	"time"

	"github.com/danielgtaylor/huma/v2"
)

const (
	defaultHeartbeat    = 15 * time.Second
	defaultWriteTimeout = 30 * time.Second
	// streamChunk is the approximate number of bytes that a client must read per write timeout.
	streamChunk = 32 << 10
	// reauthorizeInterval bounds how long a stream keeps sending after its caller loses access.
	reauthorizeInterval = time.Second
)

// Stream is the output of a streaming operation. See [WatchStream] and [TextStream].
type Stream struct {
	Body func(huma.Context)
}

// Frames holds the encoded events of one revision.
type Frames struct {
	// Revision is the revision to resume after, or 0 if the client cannot resume here.
	Revision int64
	// Events are JSON values without line breaks.
	Events [][]byte
	// Access is set if seeing the events requires a higher access level than the operation does. It is
	// checked before the first event is sent, and the stream ends if the caller has lost that access.
	Access Access
}

// WatchInput holds the parameters of a watch. Embed it in the operation's input.
type WatchInput struct {
	Watch           bool   `query:"watch" doc:"Stream changes instead of listing recent ones."`
	SSE             bool   `query:"sse" doc:"Send Server-Sent Events instead of JSON lines."`
	ResourceVersion string `query:"resourceVersion" doc:"Resume after this revision, without sending existing objects first."`
	LastEventID     string `header:"Last-Event-ID" doc:"Sent by browsers when they reconnect. Takes precedence over resourceVersion."`
}

// Since returns the revision to resume after, or 0. The error is a *Problem that names the
// parameter.
func (in WatchInput) Since() (int64, error) {
	name, text := "resourceVersion", in.ResourceVersion
	if in.SSE && in.LastEventID != "" { // a reconnecting browser repeats its original URL
		name, text = "Last-Event-ID", in.LastEventID
	}
	if text == "" {
		return 0, nil
	}
	n, err := strconv.ParseInt(text, 10, 64)
	if err != nil || n < 0 {
		return 0, Invalid(Cause{Field: name, Message: "must be a non-negative integer"})
	}
	return n, nil
}

// Watch is a source of frames for [WatchStream].
type Watch struct {
	// SSE selects Server-Sent Events, with the revision as their ID, instead of JSON lines.
	SSE bool
	// Next blocks until frames are available. If its context is done it returns the context's
	// error, and may be called again. Any other error ends the stream.
	Next func(context.Context) (Frames, error)
	// Ready, if set, is a non-blocking Next. Frames that are ready share one flush.
	Ready func() (f Frames, ok bool, err error)
	// Close is called once, after the last Next.
	Close func()
	// Heartbeat is the idle time after which an empty line or an SSE comment is sent (default 15s).
	Heartbeat time.Duration
	// WriteTimeout disconnects a client that has stopped reading (default 30s).
	WriteTimeout time.Duration

	// text is set by TextStream.
	text bool
}

// WatchStream streams frames until the client disconnects or loses access, the source ends or the
// server shuts down. A stream cannot report errors, so do everything that can fail before calling
// it.
func WatchStream(w Watch) *Stream {
	w.Heartbeat = cmp.Or(w.Heartbeat, defaultHeartbeat)
	w.WriteTimeout = cmp.Or(w.WriteTimeout, defaultWriteTimeout)
	return &Stream{Body: func(hc huma.Context) { w.serve(hc.(*exchange)) }}
}

// TextStream is like [WatchStream] for lines of plain text, such as a log. next returns lines
// without line breaks, and io.EOF at the end. onClose is called once, after the last call to next.
func TextStream(next func(context.Context) ([][]byte, error), onClose func()) *Stream {
	return WatchStream(Watch{text: true, Close: onClose, Next: func(ctx context.Context) (Frames, error) {
		lines, err := next(ctx)
		return Frames{Events: lines}, err
	}})
}

func (w *Watch) serve(x *exchange) {
	if w.Close != nil {
		defer w.Close()
	}
	x.handled()
	beginResponse(x.r.Context())
	x.streamed, x.w.streamed = true, true
	w.setHeaders(x.w.Header())
	x.w.WriteHeader(http.StatusOK)
	if x.r.Method == http.MethodHead {
		return
	}
	ctx, cancel := context.WithCancel(x.r.Context())
	defer cancel()
	if drain, ok := ctx.Value(drainKey).(context.Context); ok {
		defer context.AfterFunc(drain, cancel)()
	}
	if m := x.w.metrics; m != nil {
		m.streams.Inc()
		defer m.streams.Dec()
	}
	out := &streamWriter{watch: w, x: x, authorizedAt: time.Now()}
	out.flush()
	for out.err == nil {
		if err := w.sendNext(ctx, out); err != nil {
			return // the client learns the reason when it resumes
		}
	}
}

func (w *Watch) setHeaders(h http.Header) {
	switch {
	case w.SSE:
		h.Set("Content-Type", "text/event-stream")
	case w.text:
		h.Set("Content-Type", "text/plain; charset=utf-8")
	default:
		h.Set("Content-Type", "application/json")
	}
	h.Set("X-Accel-Buffering", "no") // a buffering proxy would delay events
}

// sendNext sends the next frames and those that are ready after them, or a heartbeat.
func (w *Watch) sendNext(ctx context.Context, out *streamWriter) error {
	defer out.flush()
	idle, cancel := context.WithTimeout(ctx, w.Heartbeat)
	defer cancel()
	frames, err := w.Next(idle)
	if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		out.writeHeartbeat()
		return nil
	}
	for ok := true; ok && err == nil; frames, ok, err = w.Ready() {
		out.writeFrames(frames)
		if w.Ready == nil || out.err != nil || ctx.Err() != nil {
			break
		}
	}
	return err
}

// EncodeEvent encodes v as one line of JSON, without HTML escaping or a trailing newline.
func EncodeEvent(v any) ([]byte, error) {
	var buf bytes.Buffer
	enc := json.NewEncoder(&buf)
	enc.SetEscapeHTML(false)
	if err := enc.Encode(v); err != nil {
		return nil, err
	}
	return bytes.TrimRight(buf.Bytes(), "\n"), nil
}
