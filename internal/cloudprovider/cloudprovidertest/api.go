package cloudprovidertest

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/talosim/kubeapi"
	"freehold.dev/freehold/internal/testkit/memnet"
	"freehold.dev/freehold/internal/testkit/wait"
)

// API is a tenant's Kubernetes API. Its methods take objects as YAML, and fail the test on an error.
type API struct {
	t      testing.TB
	target kubeprobe.Target
	client *kubeprobe.Client
}

// Simulated returns an API server without controllers, which works in virtual time.
func Simulated() *kubeapi.Server {
	objects := kubeapi.NewStore(nil, func() {})
	objects.CreateIfMissing(kubeapi.NewObject(kubeapi.Namespaces, "", "default"))
	objects.CreateIfMissing(kubeapi.NewObject(kubeapi.Namespaces, "", "kube-system"))
	return kubeapi.NewServer(kubeapi.Config{
		Store: objects, Available: func() error { return nil },
		Authenticate: func(*http.Request) (kubeapi.User, bool) {
			return kubeapi.User{Groups: []string{"system:masters"}}, true
		},
	})
}

// Proxy returns a handler that forwards to a real API server.
func Proxy(t testing.TB, config *rest.Config) http.Handler {
	t.Helper()
	target, err := url.Parse(config.Host)
	must(t, err)
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug)
	proxy.Transport, err = rest.TransportFor(config)
	must(t, err)
	return proxy
}

// Serve serves handler in memory until the test ends.
func Serve(t testing.TB, handler http.Handler) *API {
	t.Helper()
	ca, err := pki.NewCA("kubernetes", time.Now())
	must(t, err)
	pair, err := ca.Issue(pki.Subject{Name: "kubernetes", Role: pki.Node, Hosts: []string{"127.0.0.1"}}, time.Now())
	must(t, err)
	certificate, err := tls.X509KeyPair(pair.Certificate, pair.Key)
	must(t, err)
	network := new(memnet.Network)
	listener, err := network.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	server := &http.Server{Handler: handler, TLSConfig: &tls.Config{Certificates: []tls.Certificate{certificate}}}
	go func() { _ = server.ServeTLS(listener, "", "") }()
	t.Cleanup(func() { _ = server.Close() })
	a := &API{t: t, target: kubeprobe.Target{
		Endpoint: "https://" + listener.Addr().String(), CA: ca.Certificate(), Certificate: pair.Certificate, Key: pair.Key, Dial: network.Dial,
	}}
	client, err := kubeprobe.NewClient(a.target)
	must(t, err)
	a.client = client.Multiplexed()
	t.Cleanup(a.client.Close)
	return a
}

func (a *API) send(method, path, contentType, text string) {
	a.t.Helper()
	data, err := yaml.YAMLToJSON([]byte(text))
	must(a.t, err)
	body, err := a.client.Open(a.t.Context(), method, path, contentType, json.RawMessage(data))
	must(a.t, err)
	must(a.t, body.Close())
}

// Create adds an object to the collection at path.
func (a *API) Create(path, format string, args ...any) {
	a.t.Helper()
	a.send(http.MethodPost, path, "application/json", fmt.Sprintf(format, args...))
}

// Patch applies a merge patch.
func (a *API) Patch(path, format string, args ...any) {
	a.t.Helper()
	a.send(http.MethodPatch, path, string(types.MergePatchType), fmt.Sprintf(format, args...))
}

// Delete deletes an object without a grace period.
func (a *API) Delete(path string) {
	a.t.Helper()
	a.send(http.MethodDelete, path, "application/json", "{gracePeriodSeconds: 0}")
}

// Get returns the object or list at path, or nil if there is none.
func Get[T any](a *API, path string) *T {
	a.t.Helper()
	body, err := a.client.Open(a.t.Context(), http.MethodGet, path, "", nil)
	if kubeprobe.Code(err) == http.StatusNotFound {
		return nil
	}
	must(a.t, err)
	defer func() { _ = body.Close() }()
	object := new(T)
	must(a.t, json.NewDecoder(body).Decode(object))
	return object
}

// Await returns the object at path once it exists and satisfies ok.
func Await[T any](a *API, path string, ok func(*T) bool) *T {
	a.t.Helper()
	return wait.Until(a.t, path+" is as expected", func() (*T, bool) {
		object := Get[T](a, path)
		return object, object != nil && ok(object)
	})
}

// AwaitEvent waits for an event of the named object whose message contains text.
func (a *API) AwaitEvent(object, text string) {
	a.t.Helper()
	wait.Until(a.t, object+" has an event with "+text, func() (messages string, ok bool) {
		for _, e := range Get[corev1.EventList](a, "/api/v1/events").Items {
			if e.InvolvedObject.Name == object {
				messages += e.Message + "\n"
			}
		}
		return messages, strings.Contains(messages, text)
	})
}
