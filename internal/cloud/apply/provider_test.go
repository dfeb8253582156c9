package apply

import (
	"fmt"
	"net/http"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/testkit/apitest"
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
		api := apitest.Client{T: t, Handler: d.runHandler(), URL: tofu.ProviderPath(c.tenant)}
		resp := api.Do(c.method, "/api/v1/things", nil, "Authorization", basicAuth(c.credential))
		if resp.Status != c.want || (resp.Status == 200 && string(resp.Body) != "prod "+d.tenant.UID+" /api/v1/things") {
			t.Errorf("%s: got %d %s, want %d", name, resp.Status, resp.Body, c.want)
		}
	}
}
