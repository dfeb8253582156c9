package api_test

import (
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// watch starts a watch.
func (p *fixture) watch(path string, header ...string) *apitest.Watch {
	p.t.Helper()
	return p.As("view").Watch(path, formatEvent, header...)
}

// formatEvent returns "TYPE name", or "TYPE kind/name" if the event has a kind.
func formatEvent(t testing.TB, text string) string {
	t.Helper()
	var e struct {
		Type, Kind string
		Object     object
	}
	if err := json.Unmarshal([]byte(text), &e); err != nil {
		t.Fatalf("%v: %q", err, text)
	}
	name, _ := apitest.Field(e.Object, "metadata.name").(string)
	if e.Kind != "" {
		name = e.Kind + "/" + name
	}
	return strings.TrimSpace(e.Type + " " + name)
}

func (p *fixture) touch(path string) {
	p.t.Helper()
	p.patch(path, object{"metadata": object{"annotations": object{"touched": strconv.FormatInt(p.revision(), 10)}}}).Want(200)
}

func TestWatchTenant(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.post("/api/v1/tenants", tenantBody("dev")).Want(201)
	w := p.watch("/api/v1/tenants/prod/events?watch=true")
	w.Expect("ADDED prod")
	p.touch("/api/v1/tenants/dev")
	p.post("/api/v1/tenants/prod/node-groups", groupBody("worker", 1)).Want(201)
	p.touch("/api/v1/tenants/prod")
	w.Expect("MODIFIED prod")
	p.delete("/api/v1/tenants/prod").Want(200)
	w.Expect("MODIFIED prod")
	p.As("admin").Do("PATCH", "/api/v1/tenants/prod?force=true", object{"metadata": object{"finalizers": nil}}, "Content-Type", apitest.MergePatch).Want(200)
	w.Expect("DELETED prod")
}

func TestWatchScopeAll(t *testing.T) {
	p := newFixture(t)
	_, workers := createCluster(p)
	p.post("/api/v1/tenants", tenantBody("dev")).Want(201)
	p.post("/api/v1/tenants/dev/node-groups", groupBody("worker", 1)).Want(201)
	w := p.watch("/api/v1/tenants/prod/events?watch=true&scope=all&allowWatchBookmarks=true")
	w.Expect("ADDED Tenant/prod", "ADDED NodeGroup/prod-control-plane", "ADDED NodeGroup/prod-worker")
	seen := map[string]bool{}
	for range 3 {
		seen[formatEvent(t, w.Next())] = true
	}
	if len(seen) != 3 || !seen["ADDED Machine/"+workers[0]] {
		t.Errorf("machines: %v", seen)
	}
	w.Expect("BOOKMARK")
	p.touch("/api/v1/tenants/prod/node-groups/prod-worker")
	w.Expect("MODIFIED NodeGroup/prod-worker")
	// A machine that leaves the tenant is reported as deleted.
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, workers[0])
		if err != nil {
			return err
		}
		m.Labels = nil
		return cloud.Machines.Update(tx, m)
	})
	w.Expect("DELETED Machine/" + workers[0])
	p.get("/api/v1/tenants/prod/events?watch=true&scope=most").WantFailure(400, "BadRequest", "scope")
}

func TestWatchSelectors(t *testing.T) {
	p := newFixture(t)
	_, workers := createCluster(p)
	unassigned := p.machine("10.0.0.9")
	p.touch("/api/v1/machines/" + unassigned)
	selected := p.watch("/api/v1/machines/events?watch=true&labelSelector=rack")
	p.patch("/api/v1/machines/"+unassigned, object{"metadata": object{"labels": object{"rack": "4"}}}).Want(200)
	selected.Expect("ADDED " + unassigned)
	p.patch("/api/v1/machines/"+unassigned, object{"metadata": object{"labels": object{"rack": nil}}}).Want(200)
	selected.Expect("DELETED " + unassigned)

	tenants := p.watch("/api/v1/tenants/events?watch=true")
	tenants.Expect("ADDED prod")
	p.post("/api/v1/tenants", tenantBody("dev")).Want(201)
	tenants.Expect("ADDED dev")
	groups := p.watch("/api/v1/tenants/prod/node-groups/events?watch=true&labelSelector=rezuscloud.io/role%3Dworker")
	groups.Expect("ADDED prod-worker")
	group := p.watch("/api/v1/tenants/prod/node-groups/prod-worker/events?watch=true")
	group.Expect("ADDED prod-worker")
	one := p.watch("/api/v1/machines/" + workers[0] + "/events?watch=true")
	one.Expect("ADDED " + workers[0])
	mine := p.watch("/api/v1/tenants/prod/machines/events?watch=true&labelSelector=rezuscloud.io/role%3Dcontrolplane")
	mine.Next()
	own := p.watch("/api/v1/tenants/prod/machines/" + workers[0] + "/events?watch=true")
	own.Expect("ADDED " + workers[0])
	p.touch("/api/v1/machines/" + workers[0])
	one.Expect("MODIFIED " + workers[0])
	own.Expect("MODIFIED " + workers[0])
	metal := p.watch("/api/v1/providers/metal/events?watch=true")
	metal.Expect("ADDED metal")

	for path, status := range map[string]int{
		"/api/v1/tenants/none/events?watch=true":                    404,
		"/api/v1/tenants/none/node-groups/events?watch=true":        404,
		"/api/v1/tenants/prod/node-groups/none/events":              404,
		"/api/v1/machines/none/events":                              404,
		"/api/v1/providers/none/events":                             404,
		"/api/v1/tenants/none/machines/events":                      404,
		"/api/v1/tenants/dev/machines/" + workers[0] + "/events":    404,
		"/api/v1/machines/events?watch=true&labelSelector=a%20b":    400,
		"/api/v1/tenants/prod/events?watch=true&resourceVersion=-1": 400,
		"/api/v1/tenants/prod/events?watch=true&resourceVersion=x":  400,
		"/api/v1/tenants/prod/events?watch=perhaps":                 400,
	} {
		if a := p.get(path); a.Status != status {
			t.Errorf("%s: %d, want %d: %s", path, a.Status, status, a.Body)
		}
	}
}

func TestWatchResumesAfterARevision(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	rev := p.get("/api/v1/tenants").Field("metadata.resourceVersion").(float64)
	p.touch("/api/v1/tenants/prod")
	w := p.watch(fmt.Sprintf("/api/v1/tenants/prod/events?watch=true&resourceVersion=%d", int(rev)))
	w.Expect("MODIFIED prod")
	p.touch("/api/v1/tenants/prod")
	w.Expect("MODIFIED prod")
	p.get(fmt.Sprintf("/api/v1/tenants/prod/events?watch=true&resourceVersion=%d", p.revision()+1000)).WantFailure(410, "Gone")

	for range 20 {
		p.touch("/api/v1/tenants/prod")
	}
	if err := p.store.Compact(t.Context(), 0, 5); err != nil {
		t.Fatal(err)
	}
	p.get("/api/v1/tenants/prod/events?watch=true&resourceVersion=1").WantFailure(410, "Gone")
	p.get("/api/v1/tenants/prod/events?resourceVersion=1").WantFailure(410, "Gone")
	if n := p.get("/api/v1/tenants/prod/events").Want(200).Field("total").(float64); n == 0 {
		t.Error("retained events are not listed")
	}
}

func TestSSEResume(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	const path = "/api/v1/tenants/prod/events?watch=true&sse=true"
	w := p.watch(path)
	w.ExpectSSE("ADDED prod")
	p.touch("/api/v1/tenants/prod")
	id := w.ExpectSSE("MODIFIED prod")
	if n, err := strconv.ParseInt(id, 10, 64); err != nil || n != p.revision() {
		t.Errorf("id %q, want %d", id, p.revision())
	}
	p.touch("/api/v1/tenants/prod")
	// A reconnecting browser repeats its original URL.
	again := p.watch(path+"&resourceVersion=1", "Last-Event-ID", id)
	if next := again.ExpectSSE("MODIFIED prod"); next == id {
		t.Error("duplicate event")
	}
	resp := p.As("view").Open(t.Context(), "GET", path, nil)
	defer resp.Body.Close()
	if ct := resp.Header.Get("Content-Type"); ct != "text/event-stream" {
		t.Errorf("Content-Type %q", ct)
	}
}

func TestSSEInitialStateID(t *testing.T) {
	p := newFixture(t)
	const n = 1200
	p.update(func(tx store.Tx) error {
		for i := range n {
			m := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: fmt.Sprintf("10.1.%d.%d", i/250, i%250+1)}}
			m.Name = fmt.Sprintf("%08d-0000-4000-8000-000000000000", i)
			if err := cloud.Machines.Create(tx, m); err != nil {
				return err
			}
		}
		return nil
	})
	at := strconv.FormatInt(p.revision(), 10)
	w := p.watch("/api/v1/machines/events?watch=true&sse=true")
	for i := range n {
		id := w.ExpectSSE(fmt.Sprintf("ADDED %08d-0000-4000-8000-000000000000", i))
		if last := i == n-1; (id != "") != last || last && id != at {
			t.Fatalf("object %d of %d has the id %q, the revision is %s", i+1, n, id, at)
		}
	}
}

func TestRecentChangesAreListed(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.touch("/api/v1/tenants/prod")
	rev := p.revision()
	p.post("/api/v1/tenants/prod/node-groups", groupBody("worker", 1)).Want(201)
	p.post("/api/v1/tenants", tenantBody("dev")).Want(201)
	list := func(query string) (out []string) {
		t.Helper()
		a := p.get("/api/v1/tenants/prod/events" + query).Want(200)
		for _, e := range a.Field("items").([]any) {
			text, err := json.Marshal(e)
			if err != nil {
				t.Fatal(err)
			}
			out = append(out, formatEvent(t, string(text)))
		}
		return out
	}
	if diff := cmp.Diff([]string{"ADDED prod", "MODIFIED prod"}, list("")); diff != "" {
		t.Error(diff)
	}
	if diff := cmp.Diff([]string{"ADDED NodeGroup/prod-worker"}, list(fmt.Sprintf("?scope=all&resourceVersion=%d", rev))); diff != "" {
		t.Error(diff)
	}
	if got := list(fmt.Sprintf("?resourceVersion=%d", rev)); len(got) != 0 {
		t.Errorf("%v", got)
	}
}
