package kubeapi

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/version"
)

// User is an authenticated caller.
type User struct {
	Name   string
	Groups []string
}

func (u User) isAdmin() bool { return slices.Contains(u.Groups, "system:masters") }

type userKey struct{}

// Config configures a [Server].
type Config struct {
	Store *Store
	// Version is the Kubernetes version, with the "v" prefix.
	Version string
	// Authenticate identifies the caller. If it returns false, the response is 401.
	Authenticate func(*http.Request) (User, bool)
	// Available returns an error while the backing storage is unavailable.
	Available func() error
	// Done ends all watches when it is closed.
	Done <-chan struct{}
}

// Server is an HTTP handler for the Kubernetes API.
type Server struct {
	Config
	mux      *http.ServeMux
	protobuf runtime.Decoder
}

// NewServer returns a server for c.Store.
func NewServer(c Config) *Server {
	s := &Server{Config: c, mux: http.NewServeMux(), protobuf: newDecoder()}
	for _, r := range reviews {
		s.mux.HandleFunc("POST /apis/"+r.group+"/v1/"+r.plural, s.reviewHandler(r.kind))
	}
	for _, path := range []string{"/healthz", "/livez", "/readyz"} {
		s.mux.HandleFunc("GET "+path, s.health)
		s.mux.HandleFunc("GET "+path+"/{check}", s.health)
	}
	s.mux.HandleFunc("GET /version", s.version)
	s.mux.HandleFunc("GET /api", s.coreVersions)
	s.mux.HandleFunc("GET /apis", s.groupList)
	s.mux.HandleFunc("GET /apis/{group}", s.group)
	s.mux.HandleFunc("GET /openapi/v2", s.openAPI2)
	s.mux.HandleFunc("GET /openapi/v3", s.openAPI3)
	s.mux.HandleFunc("/api/{version}", s.resourceList)
	s.mux.HandleFunc("/apis/{group}/{version}", s.resourceList)
	s.mux.HandleFunc("/api/{version}/{rest...}", s.resource)
	s.mux.HandleFunc("/apis/{group}/{version}/{rest...}", s.resource)
	s.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		writeError(w, errUnknownPath)
	})
	return s
}

// ServeHTTP implements http.Handler.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	user, ok := s.Authenticate(r)
	if !ok {
		writeError(w, apierrors.NewUnauthorized("Unauthorized"))
		return
	}
	if !user.isAdmin() && !isPublic(r) {
		writeError(w, statusErrorf(http.StatusForbidden, metav1.StatusReasonForbidden,
			"User %q cannot %s path %q", user.Name, strings.ToLower(r.Method), r.URL.Path))
		return
	}
	s.mux.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), userKey{}, user)))
}

// isPublic reports whether every authenticated user may make the request.
func isPublic(r *http.Request) bool {
	p := strings.Trim(r.URL.Path, "/")
	if r.Method == http.MethodPost && strings.Contains(p, "/selfsubject") {
		return true
	}
	if r.Method != http.MethodGet {
		return false
	}
	parts := strings.Split(p, "/")
	switch parts[0] {
	case "healthz", "livez", "readyz", "version", "openapi":
		return true
	case "api":
		return len(parts) <= 2 // discovery, up to /api/VERSION
	case "apis":
		return len(parts) <= 3 // discovery, up to /apis/GROUP/VERSION
	}
	return false
}

func (s *Server) health(w http.ResponseWriter, r *http.Request) {
	name, _, _ := strings.Cut(strings.Trim(r.URL.Path, "/"), "/")
	type check struct {
		name string
		err  error
	}
	checks := []check{{"ping", nil}, {"log", nil}, {"etcd", s.Available()}}
	if name == "readyz" {
		checks = append(checks, check{"etcd-readiness", s.Available()}, check{"informer-sync", nil})
	}
	checks = append(checks, check{"poststarthook/start-apiserver-admission-initializer", nil}, check{"poststarthook/rbac/bootstrap-roles", nil})
	if name == "readyz" {
		checks = append(checks, check{"shutdown", nil})
	}
	if one := r.PathValue("check"); one != "" {
		checks = slices.DeleteFunc(checks, func(c check) bool { return c.name != one })
		if len(checks) == 0 {
			writeError(w, errUnknownPath)
			return
		}
	}
	exclude := r.URL.Query()["exclude"]
	var out strings.Builder
	failed := false
	for _, c := range checks {
		switch {
		case slices.Contains(exclude, c.name):
			fmt.Fprintf(&out, "[+]%s excluded: ok\n", c.name)
		case c.err != nil:
			failed = true
			fmt.Fprintf(&out, "[-]%s failed: reason withheld\n", c.name)
		default:
			fmt.Fprintf(&out, "[+]%s ok\n", c.name)
		}
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	if failed {
		w.WriteHeader(http.StatusInternalServerError)
		fmt.Fprintf(w, "%s%s check failed\n", out.String(), name)
		return
	}
	if _, verbose := r.URL.Query()["verbose"]; verbose {
		fmt.Fprintf(w, "%s%s check passed\n", out.String(), name)
		return
	}
	fmt.Fprint(w, "ok")
}

func (s *Server) version(w http.ResponseWriter, _ *http.Request) {
	parts := strings.SplitN(strings.TrimPrefix(s.Version, "v"), ".", 3)
	info := version.Info{
		GitVersion: s.Version, GitTreeState: "clean", BuildDate: "2025-12-17T00:00:00Z", GoVersion: "go1.25.5", Compiler: "gc", Platform: "linux/amd64",
	}
	if len(parts) == 3 {
		info.Major, info.Minor = parts[0], parts[1]
		info.EmulationMajor, info.EmulationMinor = parts[0], parts[1]
	}
	writeJSON(w, http.StatusOK, info)
}

func writeJSON(w http.ResponseWriter, status int, v any) {
	data, err := json.Marshal(v)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = w.Write(data)
}

var errUnknownPath = statusErrorf(http.StatusNotFound, metav1.StatusReasonNotFound, "the server could not find the requested resource")

func statusErrorf(code int32, reason metav1.StatusReason, format string, args ...any) *apierrors.StatusError {
	return &apierrors.StatusError{ErrStatus: metav1.Status{
		Status: metav1.StatusFailure, Code: code, Reason: reason, Message: fmt.Sprintf(format, args...),
	}}
}

func writeError(w http.ResponseWriter, err error) {
	status := errorStatus(err)
	writeJSON(w, int(status.Code), status)
}

// errorStatus converts err to a Status. Anything but an API error becomes an internal error.
func errorStatus(err error) metav1.Status {
	apiErr, ok := errors.AsType[*apierrors.StatusError](err)
	if !ok {
		apiErr = statusErrorf(http.StatusInternalServerError, metav1.StatusReasonInternalError, "%s", err)
	}
	status := apiErr.Status()
	status.TypeMeta = metav1.TypeMeta{Kind: "Status", APIVersion: "v1"}
	return status
}
