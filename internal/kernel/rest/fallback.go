package rest

import (
	"net/http"
	"path"
	"slices"
	"strings"
)

// Handler returns a handler for the API's mux. A path containing "//", "/./" or "/../" gets a 404
// instead of the mux's redirect. The 404 uses the error envelope of the first API in others that owns
// the path, or the receiver's envelope if none does.
func (a *API) Handler(others ...*API) http.Handler {
	unknown := map[*API]*route{a: a.fallbackRoute("/")}
	for _, o := range others {
		unknown[o] = o.fallbackRoute("/")
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if canonical(r.URL.EscapedPath()) {
			a.mux.ServeHTTP(w, r)
			return
		}
		owner := a
		if i := slices.IndexFunc(others, func(o *API) bool { return o.owns(r.URL.Path) }); i >= 0 {
			owner = others[i]
		}
		owner.serve(unknown[owner], w, r, owner.notFound)
	})
}

// owns reports whether path is under one of the API's prefixes.
func (a *API) owns(path string) bool {
	return slices.ContainsFunc(a.config.Prefixes, func(prefix string) bool {
		prefix = "/" + strings.Trim(prefix, "/")
		return prefix == "/" || path == prefix || strings.HasPrefix(path, prefix+"/")
	})
}

func canonical(p string) bool {
	if p != "/" {
		p = strings.TrimSuffix(p, "/")
	}
	return strings.HasPrefix(p, "/") && path.Clean(p) == p
}

func (a *API) fallbackRoute(path string) *route {
	return a.route(Operation{ID: "unknown", Access: a.config.FallbackAccess, Path: path, AnyReplica: true})
}

func (a *API) notFound(w *response, r *http.Request) {
	a.fail(w, r, NotFound("path %q not found", r.URL.Path))
}

// registerFallback handles requests under prefix that match no operation, with 404 or 405.
func (a *API) registerFallback(prefix string) {
	prefix = "/" + strings.Trim(prefix, "/")
	rt := a.fallbackRoute(prefix)
	serve := func(w http.ResponseWriter, r *http.Request) {
		a.serve(rt, w, r, func(w *response, r *http.Request) {
			var allowed []string
			if !a.config.HideMethods {
				allowed = a.allowedMethods(r)
			}
			switch {
			case len(allowed) == 0:
				a.notFound(w, r)
			case r.Method == http.MethodOptions:
				w.Header().Set("Allow", strings.Join(allowed, ", "))
				w.WriteHeader(http.StatusNoContent)
			default:
				p := newProblem(http.StatusMethodNotAllowed, ReasonMethodNotAllowed, "method %s is not allowed on %q; use %s",
					[]any{r.Method, r.URL.Path, strings.Join(allowed, ", ")})
				p.Header = http.Header{"Allow": {strings.Join(allowed, ", ")}}
				a.fail(w, r, p)
			}
		})
	}
	patterns := []string{prefix + "/", prefix}
	if prefix == "/" {
		patterns = []string{"/"}
	}
	for _, pattern := range patterns {
		a.mux.HandleFunc(pattern, serve)
	}
}

// allowedMethods returns the methods registered for the path of r.
func (a *API) allowedMethods(r *http.Request) []string {
	var methods []string
	for method := range a.methods {
		probe := &http.Request{Method: method, URL: r.URL, Host: r.Host}
		if _, pattern := a.mux.Handler(probe); pattern != "" && strings.HasPrefix(pattern, method+" ") {
			methods = append(methods, method)
		}
	}
	if len(methods) == 0 {
		return nil
	}
	if slices.Contains(methods, http.MethodGet) && !slices.Contains(methods, http.MethodHead) {
		methods = append(methods, http.MethodHead)
	}
	if !slices.Contains(methods, http.MethodOptions) {
		methods = append(methods, http.MethodOptions)
	}
	slices.Sort(methods)
	return methods
}
