package tofu

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
)

func TestProvidersFollowARestartedServer(t *testing.T) {
	root := t.TempDir()
	client := http.Client{Transport: serverTransport{&Request{Tenant: "prod", Template: Template(root, Binary{}), Credential: "secret"}}}
	for _, name := range []string{"first", "second"} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_, password, _ := r.BasicAuth()
			fmt.Fprint(w, name, " ", password, " ", r.URL)
		}))
		defer server.Close()
		if err := PublishBackend(root, server.URL); err != nil {
			t.Fatal(err)
		}
		got := apitest.Client{T: t, HTTP: &client}.Do(http.MethodGet, "http://localhost/api/v1/things?a=b", nil).Body
		if want := name + " secret /api/v1/tenants/prod/provider/api/v1/things?a=b"; string(got) != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
