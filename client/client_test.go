package client_test

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestMain(m *testing.M) { os.Exit(tofutest.Run(m)) }

func tenant(name string) *cloudv1.Tenant {
	return &cloudv1.Tenant{
		Metadata: meta.Metadata{Name: name, Labels: map[string]string{"env": "test"}},
		Spec:     cloudv1.TenantSpec{KubernetesVersion: "1.35.0", TalosVersion: "1.12.6"},
	}
}

func TestTenantCRUD(t *testing.T) {
	ctx := t.Context()
	tenants := client.Tenants(servertest.New(t).Admin)
	created, err := tenants.Create(ctx, tenant("prod"))
	if err != nil {
		t.Fatal(err)
	}
	if created.Status.Phase != cloudv1.PhaseForming || created.Metadata.UID == "" {
		t.Fatalf("created: %+v", created)
	}
	if _, err := tenants.Create(ctx, tenant("prod")); !client.IsConflict(err) {
		t.Fatalf("duplicate create: %v, want Conflict", err)
	}
	got, err := tenants.Get(ctx, "prod")
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(created, got); diff != "" {
		t.Fatal(diff)
	}
	if back, err := tenants.Update(ctx, got); err != nil || back.Metadata.ResourceVersion != got.Metadata.ResourceVersion {
		t.Fatalf("no-op update: %+v, %v", back, err)
	}
	changed, err := tenants.Modify(ctx, "prod", func(o *cloudv1.Tenant) error { o.Spec.KubernetesVersion = "1.35.1"; return nil })
	if err != nil || changed.Metadata.Generation != 2 {
		t.Fatalf("changed: %+v, %v", changed, err)
	}
	if _, err := tenants.Update(ctx, got); !client.IsConflict(err) {
		t.Fatalf("stale update: %v, want Conflict", err)
	}
	gone, err := tenants.Delete(ctx, "prod", client.DeleteOptions{})
	if err != nil || gone.Metadata.DeletionTimestamp == nil {
		t.Fatalf("deleted: %+v, %v", gone, err)
	}
	if _, err := tenants.Get(ctx, "other"); !client.IsNotFound(err) {
		t.Fatalf("%v, want NotFound", err)
	}
}

func TestModifyRetriesOnConflict(t *testing.T) {
	s := servertest.New(t)
	tenants := client.Tenants(s.Admin)
	if _, err := tenants.Create(t.Context(), tenant("prod")); err != nil {
		t.Fatal(err)
	}
	var updates atomic.Int32
	s.Intercept(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.Method == http.MethodPut && updates.Add(1) <= 3 {
			servertest.Put(t, s, cloud.Tenants, "prod", func(o *cloud.Tenant) {
				o.Annotations = map[string]string{"n": fmt.Sprint(updates.Load())}
			})
		}
		next.ServeHTTP(w, r)
	})
	got, err := tenants.Modify(t.Context(), "prod", func(o *cloudv1.Tenant) error { o.Spec.KubernetesVersion = "1.35.1"; return nil })
	if err != nil {
		t.Fatal(err)
	}
	if got.Spec.KubernetesVersion != "1.35.1" || got.Metadata.Annotations["n"] != "3" {
		t.Fatalf("the other writer's change was lost: %+v", got)
	}
}

func TestOnlyReadsAreRetried(t *testing.T) {
	s := servertest.New(t)
	tenants := client.Tenants(s.Admin)
	s.FailNext(503, 0, 502)
	if _, err := tenants.List(t.Context(), client.ListOptions{}); err != nil {
		t.Fatalf("list: %v", err)
	}
	s.FailNext(503)
	var e *client.Error
	if _, err := tenants.Create(t.Context(), tenant("prod")); !errors.As(err, &e) || e.Code != 503 {
		t.Fatalf("create: %v, want 503", err)
	}
}

func TestErrorCausesAndCorrelationID(t *testing.T) {
	srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Request-ID", "abc-1")
		w.WriteHeader(400)
		fmt.Fprint(w, `{"status":"failure","message":"tenant \"prod\" is invalid","reason":"BadRequest","code":400,
			"details":{"causes":[{"field":"spec.podNetwork[0]","message":"not a CIDR"},{"field":"spec.talosVersion","message":"is required"}]}}`)
	}))
	defer srv.Close()
	c, err := client.New(client.Config{Server: srv.URL})
	if err != nil {
		t.Fatal(err)
	}
	_, err = client.Tenants(c).Create(t.Context(), tenant("prod"))
	var e *client.Error
	if !errors.As(err, &e) || !client.IsInvalid(err) || e.CorrelationID != "abc-1" || len(e.Causes) != 2 {
		t.Fatalf("%#v", err)
	}
	want := `tenant "prod" is invalid: spec.podNetwork[0]: not a CIDR; spec.talosVersion: is required`
	if err.Error() != want {
		t.Fatalf("got  %s\nwant %s", err, want)
	}
}

func TestNonJSONResponse(t *testing.T) {
	srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/api/v1/tenants" {
			w.WriteHeader(405)
		}
		fmt.Fprint(w, "<html>hello</html>")
	}))
	defer srv.Close()
	c, _ := client.New(client.Config{Server: srv.URL})
	_, err := client.Tenants(c).List(t.Context(), client.ListOptions{})
	if err == nil || !strings.Contains(err.Error(), "the server returned 405 Method Not Allowed") {
		t.Fatal(err)
	}
	if _, err = client.Providers(c).List(t.Context(), client.ListOptions{}); err == nil || !strings.Contains(err.Error(), "decode response") {
		t.Fatal(err)
	}
}

func TestConnectionRefused(t *testing.T) {
	srv := httptest.NewServer(http.NotFoundHandler())
	srv.Close()
	c, _ := client.New(client.Config{Server: srv.URL})
	_, err := client.Tenants(c).List(t.Context(), client.ListOptions{})
	var connect *client.ConnectError
	if !errors.As(err, &connect) || !connect.Refused() || !strings.Contains(err.Error(), srv.URL) {
		t.Fatalf("%#v", err)
	}
}

func TestCertificateVerification(t *testing.T) {
	srv := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, `{"version":"1"}`) }))
	srv.Config.ErrorLog = nil
	defer srv.Close()
	sum := sha256.Sum256(srv.Certificate().Raw)
	pin := "SHA256:" + strings.ToUpper(hex.EncodeToString(sum[:]))
	ask := func(fingerprint string) error {
		c, err := client.New(client.Config{Server: srv.URL, Fingerprint: fingerprint})
		if err != nil {
			return err
		}
		_, err = c.Version(t.Context())
		return err
	}
	if err := ask(pin); err != nil {
		t.Errorf("pinned: %v", err)
	}
	var connect *client.ConnectError
	if err := ask(""); !errors.As(err, &connect) || !connect.Untrusted() || !connect.Certificate().Equal(srv.Certificate()) {
		t.Errorf("unknown authority: %#v", err)
	}
	var other *client.FingerprintError
	if err := ask(strings.Repeat("0", 64)); !errors.As(err, &other) {
		t.Errorf("another fingerprint: %v", err)
	}
	if err := ask("12"); err == nil {
		t.Error("a broken fingerprint was accepted")
	}
}

func TestParseServer(t *testing.T) {
	for in, want := range map[string]string{
		"127.0.0.1:8080":           "http://127.0.0.1:8080",
		"localhost":                "http://localhost",
		"cloud.example.com":        "https://cloud.example.com",
		"http://cloud.example/x/":  "http://cloud.example/x",
		"":                         "",
		"ftp://x":                  "",
		"https://user:pw@host":     "",
		"https://host/?query=evil": "",
	} {
		u, err := client.ParseServer(in)
		if want == "" {
			if err == nil {
				t.Errorf("%q was accepted as %s", in, u)
			}
			continue
		}
		if err != nil || u.String() != want {
			t.Errorf("%q: %v, %v, want %s", in, u, err, want)
		}
	}
}

func TestWarnings(t *testing.T) {
	srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Add("Warning", `299 - "an even number of control-plane machines survives no more \"losses\""`)
		fmt.Fprint(w, `{}`)
	}))
	defer srv.Close()
	var got []string
	c, _ := client.New(client.Config{Server: srv.URL, Warn: func(s string) { got = append(got, s) }})
	if _, err := c.Version(t.Context()); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff([]string{`an even number of control-plane machines survives no more "losses"`}, got); diff != "" {
		t.Fatal(diff)
	}
}

func TestListReadsEveryPage(t *testing.T) {
	s := servertest.New(t)
	err := s.Store.Update(t.Context(), func(tx store.Tx) error {
		for i := range 1203 {
			if err := cloud.Tenants.Create(tx, &cloud.Tenant{Name: fmt.Sprintf("t-%04d", i)}); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	l, err := client.Tenants(s.Admin).List(t.Context(), client.ListOptions{})
	if err != nil {
		t.Fatal(err)
	}
	if len(l.Items) != 1203 || l.Items[1202].Metadata.Name != "t-1202" || l.Total != 1203 {
		t.Fatalf("%d items of %d", len(l.Items), l.Total)
	}
}

func TestDeleteWithKeepCluster(t *testing.T) {
	s := servertest.New(t)
	tenants, keep := client.Tenants(s.Admin), client.DeleteOptions{KeepCluster: true}
	if _, err := tenants.Create(t.Context(), tenant("prod")); err != nil {
		t.Fatal(err)
	}
	got, err := tenants.Delete(t.Context(), "prod", keep)
	if err != nil || got.Metadata.DeletionTimestamp == nil || got.Metadata.Annotations[cloudv1.AnnotationKeepCluster] != "true" {
		t.Errorf("deletion: %+v, %v", got, err)
	}
}

func TestDryRunStoresNothing(t *testing.T) {
	tenants := client.Tenants(servertest.New(t).Admin)
	created, err := tenants.Create(t.Context(), tenant("prod"))
	if err != nil {
		t.Fatal(err)
	}
	patched, err := tenants.DryRun().Patch(t.Context(), "prod", []byte(`{"spec":{"kubernetesVersion":"1.35.1"}}`))
	if err != nil || patched.Spec.KubernetesVersion != "1.35.1" {
		t.Fatalf("Patch = %+v, %v", patched, err)
	}
	if got, err := tenants.DryRun().Delete(t.Context(), "prod", client.DeleteOptions{}); err != nil || got.Metadata.DeletionTimestamp == nil {
		t.Errorf("Delete = %+v, %v; want a deletion timestamp", got, err)
	}
	if got, err := tenants.Get(t.Context(), "prod"); err != nil || !cmp.Equal(got, created) {
		t.Errorf("Get = %+v, %v; want %+v", got, err, created)
	}
}
