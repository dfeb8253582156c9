package apply

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu"
)

func TestProviderAPINeedsAnActiveRun(t *testing.T) {
	d := newFixture(t)
	d.ProviderAPI = func(w http.ResponseWriter, r *http.Request, tenant, uid string) {
		fmt.Fprint(w, tenant, " ", uid, " ", r.URL.Path)
	}
	ended, active := d.fakeRun("first"), d.fakeRun("second")
	plan, revoke := d.grantRead(readGrant{uid: d.tenant.UID})
	defer revoke()
	for name, c := range map[string]struct {
		method, tenant, credential string
		want                       int
	}{
		"active run":     {"POST", "prod", active, 200},
		"ended run":      {"GET", "prod", ended, 401},
		"no credential":  {"GET", "prod", "", 401},
		"another tenant": {"GET", "dev", active, 401},
		"plan reads":     {"GET", "prod", plan, 200},
		"plan writes":    {"DELETE", "prod", plan, 403},
	} {
		w, r := httptest.NewRecorder(), httptest.NewRequest(c.method, tofu.ProviderPath(c.tenant)+"/api/v1/things", nil)
		r.SetBasicAuth("run", c.credential)
		d.runHandler().ServeHTTP(w, r)
		if w.Code != c.want || w.Code == 200 && w.Body.String() != "prod "+d.tenant.UID+" /api/v1/things" {
			t.Errorf("%s: got %d %s, want %d", name, w.Code, w.Body, c.want)
		}
	}
}
