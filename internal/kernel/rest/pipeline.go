package rest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/http"
	"regexp"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/danielgtaylor/huma/v2/queryparam"
)

// RequestIDHeader is the default request and response header for the correlation ID.
const RequestIDHeader = "X-Request-Id"

type contextKey int

const (
	requestKey contextKey = iota
	drainKey
	connectionKey
	admissionKey
	forwardedTLSKey
	operationKey
)

// request is the per-request state that is stored in the context.
type request struct {
	http      *http.Request
	id        string
	caller    string
	operation string
	// clientOperationID is set if the API has an OperationHeader.
	clientOperationID string
	// failure is a server-side error to add to the access log.
	failure error
	// onRejected, if set, is called before an error response is sent.
	onRejected func(*Problem)
	// forwarded is set if the leader served the request.
	forwarded bool
	// audited is set by MarkAudited.
	audited atomic.Bool
}

func (req *request) notifyRejected(p *Problem) {
	if req.onRejected != nil {
		req.onRejected(p)
	}
}

func (req *request) mutation(rt *route, r *http.Request) Mutation {
	return Mutation{Operation: rt.op, Request: r, Caller: req.caller, RequestID: req.id}
}

// requestFrom returns the request in ctx, or an empty one.
func requestFrom(ctx context.Context) *request {
	if req, found := ctx.Value(requestKey).(*request); found {
		return req
	}
	return &request{}
}

// RequestID returns the correlation ID of the request in ctx, or "".
func RequestID(ctx context.Context) string { return requestFrom(ctx).id }

// CallerName returns the name of the user who made the request in ctx, or "".
func CallerName(ctx context.Context) string { return requestFrom(ctx).caller }

// OperationID returns the [Operation] ID of the request in ctx, or "".
func OperationID(ctx context.Context) string {
	if id, ok := ctx.Value(operationKey).(string); ok {
		return id
	}
	return requestFrom(ctx).operation
}

// WithOperationID returns a context for the part of a request that is audited as another operation.
func WithOperationID(ctx context.Context, id string) context.Context {
	return context.WithValue(ctx, operationKey, id)
}

// ClientOperationID returns the ID that the request in ctx carries in [Config].OperationHeader, or
// the one generated for it. It returns "" if the API has no such header.
func ClientOperationID(ctx context.Context) string { return requestFrom(ctx).clientOperationID }

// Request returns the HTTP request in ctx, or nil. Its body has already been read.
func Request(ctx context.Context) *http.Request { return requestFrom(ctx).http }

// IsMutation reports whether the request in ctx is a POST, PUT, PATCH or DELETE.
func IsMutation(ctx context.Context) bool {
	r := Request(ctx)
	return r != nil && isMutating(r.Method)
}

// MarkAudited notes that the request in ctx needs no further audit entry, which suppresses
// [Config].OnAccepted.
func MarkAudited(ctx context.Context) { requestFrom(ctx).audited.Store(true) }

var validID = regexp.MustCompile(`^[\w.-]+$`)

// headerID returns the ID in the given header, or a random one if it is missing or invalid.
func headerID(r *http.Request, header string) string {
	if id := r.Header.Get(header); len(id) <= 128 && validID.MatchString(id) {
		return id
	}
	return fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64())
}

// route is a registered operation.
type route struct {
	op        Operation
	wildcards []string
	metrics   operationMetrics
	// dryRun is set if the operation supports dry runs.
	dryRun bool
}

func (a *API) route(op Operation) *route {
	return &route{op: op, wildcards: wildcards(op.Path), metrics: a.config.Metrics.operation(op.ID)}
}

func isMutating(method string) bool {
	switch method {
	case http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete:
		return true
	}
	return false
}

// wildcards returns the names of the single-segment wildcards in a path pattern.
func wildcards(path string) []string {
	var names []string
	for segment := range strings.SplitSeq(path, "/") {
		inBraces := strings.HasPrefix(segment, "{") && strings.HasSuffix(segment, "}")
		if inBraces && !strings.HasSuffix(segment, "...}") && segment != "{$}" {
			names = append(names, segment[1:len(segment)-1])
		}
	}
	return names
}

// serve wraps next with correlation IDs, metrics, logging, panic recovery and access control. If the
// operation must run on [Config].Leader, serve forwards the request instead of calling next.
func (a *API) serve(rt *route, w http.ResponseWriter, r *http.Request, next func(*response, *http.Request)) {
	start := time.Now()
	req := &request{http: r, id: headerID(r, a.config.CorrelationHeader), operation: rt.op.ID}
	if a.config.OperationHeader != "" {
		req.clientOperationID = headerID(r, a.config.OperationHeader)
	}
	r = r.WithContext(context.WithValue(r.Context(), requestKey, req))
	if a.config.OnRejected != nil && isMutating(rt.op.Method) {
		req.onRejected = func(p *Problem) { a.config.OnRejected(Rejection{req.mutation(rt, r), p}) }
	}
	rw := &response{ResponseWriter: w, metrics: a.config.Metrics}
	h := w.Header()
	h.Set(a.config.CorrelationHeader, req.id)
	if req.clientOperationID != "" {
		h.Set(a.config.OperationHeader, req.clientOperationID)
	}
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Cache-Control", "no-store")
	if rt.op.MaxDuration > 0 {
		_ = http.NewResponseController(w).SetWriteDeadline(start.Add(rt.op.MaxDuration + writeTimeout))
	}
	rt.metrics.begin()
	defer func() {
		aborted := a.handlePanic(rw, r, recover())
		elapsed := time.Since(start)
		rt.metrics.end(rw.status, elapsed, rw.streamed)
		a.log(rt, rw, r, req, elapsed)
		if aborted {
			panic(http.ErrAbortHandler)
		}
	}()

	for _, name := range rt.wildcards {
		if !validSegment(r.PathValue(name)) {
			a.fail(rw, r, NotFound("path %q not found", r.URL.Path))
			return
		}
	}
	if rt.op.Access != Public {
		ctx, err := a.authorize(r, rt.op.Access)
		if ctx != nil {
			r = r.WithContext(ctx)
			if a.config.Caller != nil {
				req.caller = a.config.Caller(ctx)
				ChargeTo(ctx, req.caller)
			}
		}
		if err != nil {
			a.fail(rw, r, err)
			return
		}
	}
	if a.config.Leader != nil && !rt.op.AnyReplica {
		a.forward(rt, rw, r)
		return
	}
	if err := rt.checkDryRun(r); err != nil {
		a.fail(rw, r, err)
		return
	}
	next(rw, r)
}

const dryRunParam = "dryRun"

// checkDryRun rejects a mutation that asks for a dry run but would be executed.
func (rt *route) checkDryRun(r *http.Request) error {
	requested := isMutating(rt.op.Method) && slices.ContainsFunc(r.URL.Query()[dryRunParam], func(value string) bool {
		enabled, err := strconv.ParseBool(value)
		return enabled || err != nil
	})
	if !requested {
		return nil
	}
	if !rt.dryRun {
		return Invalid(Cause{Field: dryRunParam, Message: "is not supported by this operation"})
	}
	// Read the parameter the way huma does, to be sure that the handler also sees a dry run. huma
	// ignores empty and repeated values.
	if enabled, _ := strconv.ParseBool(queryparam.Get(r.URL.RawQuery, dryRunParam)); !enabled {
		return Invalid(Cause{Field: dryRunParam, Message: "must be either true or false"})
	}
	return nil
}

// validSegment reports whether a decoded path segment could be the name of an object.
func validSegment(s string) bool {
	const maxLength = 253 // of a DNS name
	isSlashOrControl := func(c rune) bool { return c == '/' || c < ' ' || c == 0x7f }
	return len(s) <= maxLength && !strings.ContainsFunc(s, isSlashOrControl)
}

// authorize authenticates r and checks its access. It returns the caller's context whenever
// authentication succeeded, even with an error.
func (a *API) authorize(r *http.Request, access Access) (context.Context, error) {
	if a.config.Authenticate == nil || a.config.Authorize == nil {
		return nil, Unauthorized("authentication is not configured; only public operations are available")
	}
	ctx, err := a.config.Authenticate(r)
	if err != nil {
		return nil, err
	}
	return ctx, a.config.Authorize(ctx, access)
}

// Reauthorize repeats the access check during a long-running request.
func (a *API) Reauthorize(r *http.Request, access Access) error {
	if access == Public {
		return nil
	}
	_, err := a.authorize(r, access)
	return err
}

// notifyAccepted calls OnAccepted for a successful mutation that has not been audited.
func (a *API) notifyAccepted(rt *route, r *http.Request) {
	if a.config.OnAccepted == nil || !isMutating(rt.op.Method) {
		return
	}
	if req := requestFrom(r.Context()); !req.audited.Load() {
		a.config.OnAccepted(req.mutation(rt, r))
	}
}

// fail writes err in the API's error envelope. If the client has disconnected, fail calls
// [response.abort] instead and does not return.
func (a *API) fail(w *response, r *http.Request, err error) {
	p := a.Problem(r.Context(), err)
	requestFrom(r.Context()).notifyRejected(p)
	// net/http treats a read timeout like a disconnection, but the client may still be listening.
	if clientGone(r.Context()) && p.Status != http.StatusRequestTimeout {
		w.abort()
	}
	a.setProblemHeaders(w, p)
	w.writeJSON(r.Context(), p.Status, a.config.ProblemType, a.config.Envelope(r.Context(), p))
}

func (a *API) setProblemHeaders(w http.ResponseWriter, p *Problem) {
	h := w.Header()
	maps.Copy(h, p.Header)
	if p.Status == http.StatusUnauthorized && a.challenge != nil {
		h["Www-Authenticate"] = a.challenge
	}
}

// handlePanic logs a recovered panic and responds with 500. It returns true if the response has
// already started, so that the connection must be aborted.
func (a *API) handlePanic(w *response, r *http.Request, reason any) (abort bool) {
	if reason == nil {
		return false
	}
	if err, ok := reason.(error); ok && errors.Is(err, http.ErrAbortHandler) {
		return true
	}
	a.config.Logger.LogAttrs(r.Context(), slog.LevelError, "request handler panicked",
		slog.String("request_id", RequestID(r.Context())), slog.String("method", r.Method), slog.String("path", r.URL.Path),
		slog.String("panic", fmt.Sprint(reason)), slog.String("stack", string(debug.Stack())))
	if w.status != 0 {
		return true
	}
	p := internalError(r.Context())
	requestFrom(r.Context()).notifyRejected(p)
	w.writeJSON(r.Context(), p.Status, a.config.ProblemType, a.config.Envelope(r.Context(), p))
	return false
}

// log writes the access log. It omits headers, query and body, which may contain secrets. A 503
// caused by an unavailable dependency is only a warning.
func (a *API) log(rt *route, w *response, r *http.Request, req *request, elapsed time.Duration) {
	level := slog.LevelInfo
	switch {
	case req.forwarded:
		level = slog.LevelDebug
	case req.caller == "" && w.status >= 400 && r.Context().Err() != nil:
		level = slog.LevelDebug // a flood of abandoned requests must not queue up behind the log
	case w.status == http.StatusServiceUnavailable && req.failure == nil:
		level = slog.LevelWarn
	case w.status >= 500:
		level = slog.LevelError
	case w.status < 400 && (rt.op.Quiet || r.Method == http.MethodGet || r.Method == http.MethodHead):
		level = slog.LevelDebug
	}
	ctx := r.Context()
	attrs := []slog.Attr{
		slog.String("request_id", req.id), slog.String("method", fmt.Sprintf("%.32s", r.Method)), slog.String("path", fmt.Sprintf("%.1024s", r.URL.Path)),
		slog.String("operation", rt.op.ID), slog.Int("status", w.status), slog.Int64("bytes", w.bytes),
		slog.Float64("duration_ms", float64(elapsed.Microseconds())/1000), slog.Any("remote", ClientAddr(r)),
	}
	if req.clientOperationID != "" {
		attrs = append(attrs, slog.String("operation_id", req.clientOperationID))
	}
	if req.caller != "" {
		attrs = append(attrs, slog.String("user", req.caller))
	}
	if req.failure != nil {
		attrs = append(attrs, slog.Any("error", req.failure))
	}
	a.config.Logger.LogAttrs(ctx, level, "request", attrs...)
}
