package server_test

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestObjectMetrics(t *testing.T) {
	s := servertest.New(t)
	expect := func(counts map[string]int) {
		t.Helper()
		status, _, body := open(t, s, "/metrics", "Authorization", "Bearer "+s.Token)
		text, err := io.ReadAll(body)
		if err != nil || status != http.StatusOK {
			t.Fatalf("status %d, %v: %s", status, err, text)
		}
		for series, want := range counts {
			if got := strings.Count(string(text), series); got != want {
				t.Errorf("%s occurs %d times, want %d", series, got, want)
			}
		}
	}
	const blocked = `freehold_object_unhealthy{health="failing",kind="Tenant",name="b",parent="",reason="Blocked"} 1`
	putTenant(t, s, "a", meta.ConditionTrue, "")
	putTenant(t, s, "b", meta.ConditionTrue, "")
	servertest.Put(t, s, cloud.Tenants, "b", func(tenant *cloud.Tenant) {
		tenant.Status.Conditions = append(tenant.Status.Conditions, meta.Condition{Type: cloudv1.ConditionBlocked, Status: meta.ConditionTrue})
	})
	for i := range 101 {
		servertest.Put(t, s, hub.Nodes, fmt.Sprint("edge-", i), func(n *hub.Node) { n.Status.Presence = hubv1.PresenceOffline })
	}
	expect(map[string]int{
		blocked: 1,
		`freehold_objects{health="failing",kind="Tenant"} 1`:     1,
		`freehold_objects{health="healthy",kind="Tenant"} 1`:     1,
		`freehold_objects{health="failing",kind="Node"} 101`:     1,
		`freehold_object_unhealthy{health="failing",kind="Node"`: 100,
		`kind="User"`: 0,
	})
	putTenant(t, s, "b", meta.ConditionTrue, "")
	expect(map[string]int{blocked: 0, `freehold_objects{health="failing",kind="Tenant"} 0`: 1})
}
