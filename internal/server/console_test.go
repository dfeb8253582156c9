package server_test

import (
	"encoding/json"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server/servertest"
)

// open sends a GET request with pairs of header names and values.
func open(t *testing.T, s *servertest.Server, path string, header ...string) (status int, h http.Header, body io.Reader) {
	t.Helper()
	resp := s.RawClient(t, "").Open(t.Context(), http.MethodGet, path, nil, header...)
	return resp.StatusCode, resp.Header, resp.Body
}

func summaries(t *testing.T, s *servertest.Server, token, query string) (list meta.SummaryList, names string) {
	t.Helper()
	status, _, body := open(t, s, meta.SummariesPath+"?"+query, "Authorization", "Bearer "+token)
	if err := json.NewDecoder(body).Decode(&list); err != nil || status != http.StatusOK {
		t.Fatalf("%s: status %d, %v", query, status, err)
	}
	for _, item := range list.Items {
		names += " " + item.Name
	}
	return list, strings.TrimSpace(names)
}

func putTenant(t *testing.T, s *servertest.Server, name string, ready meta.ConditionStatus, reason string) {
	servertest.Put(t, s, cloud.Tenants, name, func(tenant *cloud.Tenant) {
		tenant.Labels = map[string]string{"team": "team-" + name}
		tenant.Status.ObservedGeneration = 1
		tenant.Status.Conditions = []meta.Condition{{Type: meta.ConditionReady, Status: ready, Reason: reason}}
	})
}

func TestSummaries(t *testing.T) {
	s := servertest.New(t)
	putTenant(t, s, "a", meta.ConditionTrue, "")
	putTenant(t, s, "b", meta.ConditionFalse, "Applying")
	putTenant(t, s, "c", meta.ConditionFalse, "NoControlPlane")
	servertest.Put(t, s, hub.Nodes, "edge", func(n *hub.Node) { n.Status.Presence = hubv1.PresenceOffline })
	for query, want := range map[string]string{
		"kind=Tenant":                        "a b c",
		"kind=Tenant&sort=health":            "c b a",
		"kind=Tenant&offset=1&limit=1":       "b",
		"kind=Tenant&offset=9":               "",
		"health=failing,warning":             "c edge",
		"q=TEAM+m-b":                         "b",
		"labelSelector=team%3Dteam-c":        "c",
		"kind=Tenant,Node&name=edge":         "edge",
		"kind=Tenant&parent=none&table=true": "",
	} {
		if _, got := summaries(t, s, s.Token, query); got != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
	for _, query := range []string{"kind=Nothing", "table=true", "health=sick", "labelSelector=%3D%3D%3D"} {
		if status, _, _ := open(t, s, meta.SummariesPath+"?"+query, "Authorization", "Bearer "+s.Token); status != http.StatusBadRequest {
			t.Errorf("%s: status %d", query, status)
		}
	}

	putTenant(t, s, "b", meta.ConditionFalse, "NoControlPlane")
	servertest.Remove(t, s, cloud.Tenants, "c")
	list, got := summaries(t, s, s.Token, "kind=Tenant&health=warning&table=true")
	if counts := list.Counts["Tenant"]; got != "b" || len(counts) != 2 || counts[meta.HealthHealthy] != 1 || list.Items[0].Cells[0] != "b" {
		t.Errorf("after the changes: %+v", list)
	}

	putTenant(t, s, "d", meta.ConditionTrue, "")
	servertest.Remove(t, s, cloud.Tenants, "a")
	if err := s.Store.Compact(t.Context(), 0, 0); err != nil {
		t.Fatal(err)
	}
	if _, got := summaries(t, s, s.Token, "kind=Tenant"); got != "b d" {
		t.Errorf("after the change log was compacted: %q", got)
	}
}

func TestSummaryHealth(t *testing.T) {
	s := servertest.New(t)
	// status takes triples of a type, a status and a reason.
	status := func(text string) meta.Readiness {
		r := meta.Readiness{ObservedGeneration: 1}
		for c := range slices.Chunk(strings.Fields(text), 3) {
			r.Conditions = append(r.Conditions, meta.Condition{Type: c[0], Status: meta.ConditionStatus(c[1]), Reason: c[2]})
		}
		return r
	}
	check := func(kind, name, want string) {
		t.Helper()
		list, _ := summaries(t, s, s.Token, "kind="+kind+"&name="+name)
		if got := string(list.Items[0].Health) + " " + list.Items[0].Reason; got != want {
			t.Errorf("%s: got %q, want %q", kind, got, want)
		}
	}
	for conditions, want := range map[string]string{
		"Ready False Failed Applied False Failed":                      "failing Failed",
		"Ready False Failed Applied False Failed EtcdUnhealthy True x": "failing EtcdUnhealthy",
		"Ready False Canceled Applied False Canceled":                  "warning Canceled",
		"Ready False Applying Applied False Applying":                  "progressing Applying",
		"Ready False Updating Updating True Stopped":                   "failing Stopped",
	} {
		servertest.Put(t, s, cloud.Tenants, "a", func(r *cloud.Tenant) {
			r.Status.ObservedGeneration, r.Status.Conditions = 1, status(conditions).Conditions
		})
		check("Tenant", "a", want)
	}
	now := time.Now()
	for _, tt := range []struct {
		reason, want string
		status       cloudv1.MachineStatus
	}{
		{reason: "UpdateFailed", want: "failing UpdateFailed"},
		{reason: "Unassigned", want: "idle Unassigned"},
		{"Unassigned", "warning Unreachable", cloudv1.MachineStatus{DisconnectedAt: &now}},
		{"NotHealthy", "progressing NotHealthy", cloudv1.MachineStatus{Connected: true}},
		{"NotHealthy", "warning NotHealthy", cloudv1.MachineStatus{Connected: true, LastError: "kubelet is down"}},
	} {
		tt.status.ObservedGeneration, tt.status.Conditions = 1, status("Ready False "+tt.reason).Conditions
		servertest.Put(t, s, cloud.Machines, "m", func(r *cloud.Machine) { r.Status = tt.status })
		check("Machine", "m", tt.want)
	}
	for want, apply := range map[string]cloudv1.Apply{
		"progressing running": {Result: "running"},
		"healthy succeeded":   {Result: "succeeded", FinishedAt: &now},
		"idle failed":         {Result: "failed", FinishedAt: &now},
	} {
		servertest.Put(t, s, cloud.Applies, "a/1", func(r *store.Resource[struct{}, cloudv1.Apply]) { r.Status = apply })
		check("Apply", "1", want)
	}
	for reason, health := range map[string]string{"Canceled": "idle", "HostLost": "failing"} {
		servertest.Put(t, s, atlas.Migrations, "m", func(r *atlas.Migration) {
			r.Status.Phase, r.Status.Readiness = atlasv1.MigrationFailed, status("Ready False Failed Stalled True "+reason)
		})
		check("Migration", "m", health+" "+reason)
	}
}

func TestSummaryExplainsUndeclaredStream(t *testing.T) {
	s := servertest.New(t)
	servertest.Put(t, s, hub.Streams, "edge/stray", func(r *hub.Stream) {
		r.Status.Convergence = hub.Convergence{State: hubv1.ConvergenceUnknown, Reason: hubv1.ReasonNoDesired}
	})
	list, _ := summaries(t, s, s.Token, "kind=Stream")
	if got := list.Items[0]; !strings.Contains(got.Message, "no desired state") || !strings.Contains(got.Advice, "difference") {
		t.Errorf("got the cause %q and the advice %q", got.Message, got.Advice)
	}
}

func TestSummaryTableIsNewestFirst(t *testing.T) {
	s := servertest.New(t)
	for _, name := range []string{"b", "a", "c"} {
		servertest.Put(t, s, cloud.Applies, "prod/"+name, func(*store.Resource[struct{}, cloudv1.Apply]) {})
	}
	for query, want := range map[string]string{"table=true": "c a b", "table=true&sort=name": "a b c"} {
		if _, got := summaries(t, s, s.Token, "kind=Apply&"+query); got != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
}

func TestSummariesRevealOnlyWhatTheRoleMayRead(t *testing.T) {
	s := servertest.New(t)
	const secret = "secret"
	putTenant(t, s, "a", meta.ConditionTrue, "")
	servertest.Put(t, s, cloud.ConfigPatches, "a/p", func(p *cloud.ConfigPatch) { p.Spec.Patch = secret })
	viewer := &identityv1.User{Metadata: meta.Metadata{Name: "viewer"}, Spec: identityv1.UserSpec{Role: "view", Password: "password"}}
	if _, err := client.Users(s.Admin).Create(t.Context(), viewer); err != nil {
		t.Fatal(err)
	}
	session, err := s.Admin.Login(t.Context(), "viewer", "password")
	if err != nil {
		t.Fatal(err)
	}

	if _, got := summaries(t, s, s.Token, "q=viewer"); got != "viewer" {
		t.Errorf("an admin found %q", got)
	}
	if list, got := summaries(t, s, session.Token, "q=viewer"); got != "" || list.Counts["User"] != nil {
		t.Errorf("a viewer found %+v", list)
	}
	if status, _, _ := open(t, s, meta.SummariesPath+"?kind=User&table=true", "Authorization", "Bearer "+session.Token); status != http.StatusForbidden {
		t.Errorf("a viewer's table of users has the status %d", status)
	}
	list, _ := summaries(t, s, session.Token, "kind=ConfigPatch&table=true")
	if !slices.Contains(list.Items[0].Cells, cloudv1.Redacted) {
		t.Errorf("the patch is not redacted: %q", list.Items[0].Cells)
	}
}

func TestStreamSummariesHavePublicLabels(t *testing.T) {
	s := servertest.New(t)
	servertest.Put(t, s, hub.Streams, hubv1.StreamName("edge", "orders"), func(r *hub.Stream) {
		r.Labels = map[string]string{hub.LabelRollout: "r", hub.LabelConvergence: "pending"}
	})
	list, got := summaries(t, s, s.Token, "labelSelector=freehold.dev/rollout%3Dr,freehold.dev/node%3Dedge")
	if got != "orders" || len(list.Items[0].Labels) != 2 {
		t.Errorf("got %+v", list.Items)
	}
}

func TestSummaryEvents(t *testing.T) {
	s := servertest.New(t)
	_, _, body := open(t, s, meta.SummariesPath+"/events", "Authorization", "Bearer "+s.Token)
	putTenant(t, s, "a", meta.ConditionTrue, "")
	var event meta.ListMetadata
	if err := json.NewDecoder(body).Decode(&event); err != nil || event.ResourceVersion == 0 {
		t.Errorf("got %+v, %v", event, err)
	}
}

func TestConsoleIsServed(t *testing.T) {
	s := servertest.New(t)
	for path, want := range map[string]string{
		"/": "text/html", "/ui/tenants/prod": "text/html", "/docs": "text/html", "/static/app/main.js": "text/javascript", "/openapi.json": "application/json",
	} {
		status, header, _ := open(t, s, path)
		if status != http.StatusOK || !strings.HasPrefix(header.Get("Content-Type"), want) {
			t.Errorf("%s: status %d, %v", path, status, header)
		}
		if want == "text/html" {
			if policy := header.Get("Content-Security-Policy"); !strings.HasPrefix(policy, "default-src 'none'") || strings.Contains(policy, "unsafe") {
				t.Errorf("%s has the policy %q", path, policy)
			}
		} else if status, _, _ := open(t, s, path, "If-None-Match", header.Get("ETag")); status != http.StatusNotModified {
			t.Errorf("%s: revalidation has the status %d", path, status)
		}
	}
	for _, path := range []string{"/static/app", "/static/%2e%2e/index.html", "/api/v1/nothing", "/nothing"} {
		if status, _, _ := open(t, s, path); status != http.StatusNotFound {
			t.Errorf("%s: status %d", path, status)
		}
	}
}
