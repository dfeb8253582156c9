package images

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/memnet"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fixture is a server with one host, h1.
type fixture struct {
	*atlastest.Region
	*Service
	t    *testing.T
	dir  string
	url  string
	http *http.Client
	api  *client.Client
	stop func()

	listen func(network, address string) (net.Listener, error)
}

// inVirtualTime runs test with a fixture whose network is in memory.
func inVirtualTime(t *testing.T, test func(*testing.T, *fixture)) {
	bubble.Test(t, func(t *testing.T) {
		network := &memnet.Network{}
		// As with the real transport, a rejected upload sends no body, whose write error could hide the response.
		transport := &http.Transport{DialContext: network.Dial, DisableKeepAlives: true, ExpectContinueTimeout: time.Second}
		test(t, newFixture(t, network.Listen, "127.0.0.1:80", transport))
	})
}

func newFixture(t *testing.T, listen func(string, string) (net.Listener, error), address string, transport *http.Transport) *fixture {
	f := &fixture{Region: atlastest.NewRegion(t), t: t, dir: t.TempDir(), http: &http.Client{Transport: transport}, listen: listen}
	f.Service = New(Config{Store: f.Store, Blobs: blob.Dir(f.dir), SigningKey: []byte("key"), Connect: f.Connect})
	f.web.Transport = transport
	f.start()
	config := apitest.AllowAll()
	config.Caller = func(context.Context) string { return "user" }
	api := rest.New(http.NewServeMux(), config)
	f.Register(api)
	f.url = f.serve(address, api.Handler())
	f.api = must(client.New(client.Config{Server: f.url, HTTPClient: f.http}))
	f.AddHost("h1", atlastest.Capacity(8192), func(h *atlas.Host) { h.Status.Registration.ServerURL = f.url })
	return f
}

func (f *fixture) start() { f.stop = f.Run(f.Add) }

func (f *fixture) serve(address string, h http.Handler) (url string) {
	l := must(f.listen("tcp", address))
	done := make(chan error, 1)
	go func() { done <- rest.Serve(f.t.Context(), l, h, rest.ServeOptions{}) }()
	f.t.Cleanup(func() { <-done })
	return "http://" + l.Addr().String()
}

// mirror serves images, without the time limits of the server.
func (f *fixture) mirror(h http.HandlerFunc) (url string) {
	return f.serve("192.0.2.1:80", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = http.NewResponseController(w).SetWriteDeadline(time.Time{})
		h(w, r)
	}))
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func digest(data []byte) string { return fmt.Sprintf("%x", sha256.Sum256(data)) }

// pass lets virtual time pass.
func pass(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func (f *fixture) createImage(name string, spec atlasv1.ImageSpec) error {
	_, err := ImageDefinition().Create(f.t.Context(), f.Store, resource.Request{}, &atlasv1.Image{Metadata: meta.Metadata{Name: name}, Spec: spec})
	return err
}

func (f *fixture) deleteImage(name string) error {
	_, err := ImageDefinition().Delete(f.t.Context(), f.Store, resource.Request{Name: name})
	return err
}

func (f *fixture) upload(image, file string, data []byte) error {
	return f.api.UploadImageFile(f.t.Context(), image, file, bytes.NewReader(data), int64(len(data)))
}

func (f *fixture) uploadImage(name string, disk []byte) {
	f.t.Helper()
	f.ok(f.createImage(name, atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}}))
	f.ok(f.upload(name, "rootfs", disk))
}

func (f *fixture) ok(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) fails(err error, text string) {
	f.t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		f.t.Fatalf("got the error %v, want one with %q", err, text)
	}
}

// await waits for an object's Ready condition to have the reason, and a message that contains text.
func await[S, T any](f *fixture, kind store.Type[S, T], name, reason, text string) *store.Resource[S, T] {
	f.t.Helper()
	return wait.Until(f.t, fmt.Sprintf("%s is %s with %q", name, reason, text), func() (*store.Resource[S, T], bool) {
		obj := atlastest.Get(f.Region, kind, name)
		var state meta.Readiness
		switch status := any(obj.Status).(type) {
		case atlasv1.ImageStatus:
			state = status.Readiness
		}
		c := meta.FindCondition(state.Conditions, meta.ConditionReady)
		return obj, c != nil && c.Reason == reason && strings.Contains(c.Message, text)
	})
}

// expectBlobs waits until the blob store has exactly these files, and nothing temporary.
func (f *fixture) expectBlobs(files ...[]byte) {
	f.t.Helper()
	var want []string
	for _, data := range files {
		want = append(want, fileKey(digest(data)))
	}
	slices.Sort(want)
	wait.Until(f.t, fmt.Sprint("the blobs are ", want), func() (got []string, ok bool) {
		err := fs.WalkDir(os.DirFS(f.dir), ".", func(path string, d fs.DirEntry, err error) error {
			if err == nil && !d.IsDir() {
				got = append(got, path)
			}
			return err
		})
		return got, err == nil && slices.Equal(got, want)
	})
}

func (f *fixture) loseBlob(data []byte) { f.ok(os.Remove(filepath.Join(f.dir, fileKey(digest(data))))) }

func (f *fixture) expectRest() {
	f.t.Helper()
	pass(time.Minute)
	before := f.Revision()
	if pass(30 * time.Minute); f.Revision() != before {
		f.t.Fatal("the store was written at rest")
	}
}

func (f *fixture) host() *atlas.Host { return atlastest.Get(f.Region, atlas.Hosts, "h1") }

// raw returns a client for signed URLs.
func (f *fixture) raw() apitest.Client { return apitest.Client{T: f.t, HTTP: f.http} }
