package rest

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httputil"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// If an operation's MaxBody exceeds bulkBody, its request bodies are forwarded through [Bulk].
	bulkBody  = 16 << 20
	bulkStall = time.Minute

	// drainedReadGrace is how long a forwarded read request may continue once shutdown has begun.
	drainedReadGrace = 2 * time.Second
)

// ErrWriteSent is wrapped by an error of [Config].Leader if the leader may have acted on the request.
var ErrWriteSent = errors.New("the request may have taken effect")

// forward passes a request to [Config].Leader and copies the response, which may be a stream or an
// upgraded connection. The leader audits and logs the request.
func (a *API) forward(rt *route, w *response, r *http.Request) {
	req := requestFrom(r.Context())
	req.onRejected, req.forwarded = nil, true
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	if drain, ok := ctx.Value(drainKey).(context.Context); ok && !isMutating(r.Method) {
		// A read that outlasts the grace period is a stream or a long poll, which would delay shutdown.
		defer context.AfterFunc(drain, func() { time.AfterFunc(drainedReadGrace, cancel) })()
	}
	out := r.WithContext(ctx)
	if rt.op.MaxBody > bulkBody {
		_, body := Bulk(w, r, bulkStall)
		out.Body = io.NopCloser(body)
	}
	control := http.NewResponseController(w)
	_ = control.SetWriteDeadline(time.Time{}) // the leader limits the time until it responds
	proxy := httputil.ReverseProxy{
		Transport: a.config.Leader,
		ErrorLog:  slog.NewLogLogger(a.config.Logger.Handler(), slog.LevelDebug),
		Rewrite: func(p *httputil.ProxyRequest) {
			h := p.Out.Header
			p.Out.URL.RawQuery = r.URL.RawQuery // the leader reports a malformed one
			h.Set("X-Forwarded-For", ClientAddr(r).String())
			if IsHTTPS(r) {
				h.Set("X-Forwarded-Proto", "https")
			}
			h.Set(a.config.CorrelationHeader, req.id)
		},
		ModifyResponse: func(res *http.Response) error {
			clear(w.Header())
			beginResponse(ctx)
			w.streamed = res.ContentLength < 0
			return nil
		},
		ErrorHandler: func(_ http.ResponseWriter, _ *http.Request, err error) {
			_ = control.SetWriteDeadline(time.Now().Add(writeTimeout))
			// The caller may be anonymous, and err names the addresses of the leader or the database.
			p := Unavailable("no leader responded; see the server log for request ID %s", req.id)
			if errors.Is(err, ErrWriteSent) {
				p.Message += "; " + ErrWriteSent.Error()
			} else if errors.Is(err, store.ErrUnavailable) {
				p = StoreProblem(store.ErrUnavailable)
			}
			p.Header = http.Header{"Retry-After": {"1"}}
			req.forwarded = false
			if ctx.Err() == nil {
				req.failure = err
			}
			a.fail(w, r, p)
		},
	}
	proxy.ServeHTTP(flushWriter{w, control}, out)
}

// flushWriter sends each write at once, under a deadline of its own.
type flushWriter struct {
	http.ResponseWriter
	control *http.ResponseController
}

func (w flushWriter) Write(p []byte) (int, error) {
	_ = w.control.SetWriteDeadline(time.Now().Add(defaultWriteTimeout))
	defer w.control.SetWriteDeadline(time.Time{}) //nolint:errcheck // the next write fails as well
	n, err := w.ResponseWriter.Write(p)
	if err == nil {
		err = w.control.Flush()
	}
	return n, err
}

// Unwrap supports [http.ResponseController].
func (w flushWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
