package servertest

import (
	"context"
	"net/http"
	"sync"
)

// Interceptor handles a request in place of the server. It calls next to pass the request on.
type Interceptor func(w http.ResponseWriter, r *http.Request, next http.Handler)

type faults struct {
	mu          sync.Mutex
	interceptor Interceptor
	failures    []int
	cancels     []context.CancelFunc
}

// Intercept sends all later requests through i, possibly concurrently. nil removes the interceptor.
func (f *faults) Intercept(i Interceptor) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.interceptor = i
}

// FailNext makes the next requests fail with these status codes, one code for each request.
// A status of 0 closes the connection instead.
func (f *faults) FailNext(statuses ...int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failures = append(f.failures, statuses...)
}

// CancelRequests cancels all requests in progress, which ends every watch.
func (f *faults) CancelRequests() {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, cancel := range f.cancels {
		cancel()
	}
	f.cancels = nil
}

func (f *faults) middleware(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		f.mu.Lock()
		f.cancels = append(f.cancels, cancel)
		intercept := f.interceptor
		status := -1 // no injected failure
		if len(f.failures) > 0 {
			status, f.failures = f.failures[0], f.failures[1:]
		}
		f.mu.Unlock()
		switch {
		case status == 0:
			panic(http.ErrAbortHandler)
		case status > 0:
			w.WriteHeader(status)
		case intercept != nil:
			intercept(w, r.WithContext(ctx), next)
		default:
			next.ServeHTTP(w, r.WithContext(ctx))
		}
	})
}
