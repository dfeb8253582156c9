package status

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/testkit/property"
)

func exceptReady(conditions []meta.Condition) []meta.Condition {
	return cluster.Filter(conditions, func(c meta.Condition) bool { return c.Type != meta.ConditionReady })
}

// newView builds a view from groups written as "name count states"; see clustertest.Machine for the
// states. An uppercase name denotes a control-plane group.
func newView(groups ...string) *view {
	v := &view{Snapshot: clustertest.New().Snapshot, modules: provider.Default(), now: clustertest.Now, unreachableAfter: time.Minute}
	for i, g := range groups {
		var count int
		var states, name string
		if n, _ := fmt.Sscanf(g, "%s %d %s", &name, &count, &states); n < 2 {
			panic(g)
		}
		role := cloudv1.RoleWorker
		if strings.ToUpper(name) == name {
			role = cloudv1.RoleControlPlane
		}
		group := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: count}}
		group.Name = "prod/" + name
		group.Labels = map[string]string{cloudv1.LabelRole: string(role), cloudv1.LabelTenant: "prod"}
		v.Groups = append(v.Groups, group)
		for j, s := range states {
			v.Machines = append(v.Machines, clustertest.Machine(10*(i+1)+j, name, role, s))
		}
	}
	return v
}

// serving adds a ready API, and an etcd member for each configured control-plane machine.
func serving(v *view) *view {
	v.probe.api = kubeprobe.Result{Available: true, Ready: true}
	for _, m := range v.Machines {
		if cloudv1.Role(m.Labels[cloudv1.LabelRole]) == cloudv1.RoleControlPlane && m.Status.Role != "" {
			id := uint64(len(v.probe.etcd.Members) + 1)
			v.probe.etcd.Members = append(v.probe.etcd.Members, machineapi.EtcdMember{ID: id})
			v.probe.etcd.Reports = append(v.probe.etcd.Reports, disruption.Report{Machine: m, ID: id})
		}
	}
	return v
}

func TestTenantPhase(t *testing.T) {
	tests := []struct {
		name   string
		groups []string
		want   cloudv1.Phase
	}{
		{"no node group", nil, cloudv1.PhaseForming},
		{"count is zero", []string{"CP 0"}, cloudv1.PhaseForming},
		{"no machine yet", []string{"CP 1"}, cloudv1.PhaseForming},
		{"machine never probed", []string{"CP 1 m"}, cloudv1.PhaseForming},
		{"in maintenance", []string{"CP 1 i"}, cloudv1.PhaseForming},
		{"configuring", []string{"CP 1 c"}, cloudv1.PhaseForming},
		{"all ready", []string{"CP 1 r", "w 2 rr"}, cloudv1.PhaseActive},
		{"worker joining", []string{"CP 1 r", "w 2 rc"}, cloudv1.PhaseForming},
		{"count was raised", []string{"CP 1 r", "w 3 rr"}, cloudv1.PhaseForming},
		{"count was lowered", []string{"CP 1 r", "w 1 rr"}, cloudv1.PhaseShrinking},
		{"count lowered to zero", []string{"CP 1 r", "w 0 rr"}, cloudv1.PhaseShrinking},
		{"surplus machine deleted", []string{"CP 1 r", "w 1 rg"}, cloudv1.PhaseShrinking},
		{"surplus machine removing", []string{"CP 1 r", "w 1 rx"}, cloudv1.PhaseShrinking},
		{"surplus machine removed", []string{"CP 1 r", "w 1 r"}, cloudv1.PhaseActive},
		{"replacement missing", []string{"CP 1 r", "w 2 rg"}, cloudv1.PhaseForming},
		{"replacement ready", []string{"CP 1 r", "w 2 rgr"}, cloudv1.PhaseShrinking},
		{"one group grows, another shrinks", []string{"CP 1 r", "w 1 rr", "v 2 r"}, cloudv1.PhaseForming},
		{"briefly disconnected", []string{"CP 1 r", "w 1 s"}, cloudv1.PhaseActive},
		{"unreachable", []string{"CP 1 r", "w 1 u"}, cloudv1.PhaseForming},
		{"no longer ready", []string{"CP 1 c", "w 1 r"}, cloudv1.PhaseForming},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			if got := newView(tt.groups...).tenantStatus().Phase; got != tt.want {
				t.Errorf("phase %q, want %q", got, tt.want)
			}
		})
	}
}

func TestPhaseDuringDeletion(t *testing.T) {
	for _, groups := range [][]string{nil, {"CP 1 r"}, {"CP 1 m", "w 3 rg"}} {
		v := serving(newView(groups...))
		v.Tenant.DeletionTimestamp = &clustertest.Now
		if got := v.tenantStatus(); got.Phase != cloudv1.PhaseRemoving || got.Ready {
			t.Errorf("%v: deleting tenant is %q, ready %v", groups, got.Phase, got.Ready)
		}
		for _, g := range v.Groups {
			if got := v.groupStatus(g).Phase; got != cloudv1.PhaseRemoving {
				t.Errorf("%v: %s of a deleting tenant is %q", groups, g.Name, got)
			}
		}
	}
	v := serving(newView("CP 1 r", "w 1 r"))
	v.Groups[1].DeletionTimestamp = &clustertest.Now
	if got := v.groupStatus(v.Groups[1]); got.Phase != cloudv1.PhaseRemoving || got.Ready {
		t.Errorf("deleting group is %q, ready %v", got.Phase, got.Ready)
	}
	if got := v.tenantStatus(); got.Phase != cloudv1.PhaseShrinking || !got.Ready {
		t.Errorf("tenant with a deleting group is %q, ready %v; want shrinking and ready", got.Phase, got.Ready)
	}
	v.Groups = v.Groups[:1]
	if got := v.tenantStatus().Phase; got != cloudv1.PhaseShrinking {
		t.Errorf("tenant with a machine of no group is %q, want shrinking", got)
	}
}

func TestNodeGroupStatus(t *testing.T) {
	tests := []struct {
		group string
		phase cloudv1.Phase
		ready bool
		count cloudv1.MachineCounts
	}{
		{"w 0", cloudv1.PhaseActive, true, cloudv1.MachineCounts{}},
		{"w 1", cloudv1.PhaseForming, false, cloudv1.MachineCounts{}},
		{"w 2 ri", cloudv1.PhaseForming, false, cloudv1.MachineCounts{Total: 2, Healthy: 1, Connected: 2}},
		{"w 2 rr", cloudv1.PhaseActive, true, cloudv1.MachineCounts{Total: 2, Healthy: 2, Connected: 2}},
		{"w 2 rrg", cloudv1.PhaseShrinking, true, cloudv1.MachineCounts{Total: 3, Healthy: 2, Connected: 3}},
		{"w 1 rx", cloudv1.PhaseShrinking, true, cloudv1.MachineCounts{Total: 2, Healthy: 1, Connected: 2}},
		{"w 2 rs", cloudv1.PhaseActive, true, cloudv1.MachineCounts{Total: 2, Healthy: 2, Connected: 1}},
		{"w 2 ru", cloudv1.PhaseForming, false, cloudv1.MachineCounts{Total: 2, Healthy: 1, Connected: 1}},
	}
	for _, tt := range tests {
		v := newView("CP 1 r", tt.group)
		got := v.groupStatus(v.Groups[1])
		if got.Phase != tt.phase || got.Ready != tt.ready || got.Machines != tt.count {
			t.Errorf("%s: %+v, want %+v", tt.group, got, tt)
		}
	}
}

func TestTenantHealthFlags(t *testing.T) {
	type booleans struct{ Available, APIReady, ControlPlaneReady, Ready bool }
	of := func(v *view) booleans {
		s := v.tenantStatus()
		return booleans{s.Available, s.APIReady, s.ControlPlaneReady, s.Ready}
	}
	tests := []struct {
		name string
		view func() *view
		want booleans
	}{
		{"empty", func() *view { return newView() }, booleans{}},
		{"healthy", func() *view { return serving(newView("CP 1 r", "w 1 r")) }, booleans{true, true, true, true}},
		{"worker joining", func() *view { return serving(newView("CP 1 r", "w 2 rc")) }, booleans{true, true, true, false}},
		{"API available but not ready", func() *view {
			v := serving(newView("CP 1 r"))
			v.probe.api.Ready = false
			return v
		}, booleans{true, false, true, false}},
		{"API unavailable", func() *view {
			v := serving(newView("CP 1 r"))
			v.probe.api = kubeprobe.Result{}
			return v
		}, booleans{false, false, true, false}},
		{"no control plane", func() *view { return serving(newView("w 1 r")) }, booleans{true, true, false, false}},
		{"one of three is down", func() *view { return serving(newView("CP 3 rrc")) }, booleans{true, true, false, false}},
		{"one of three is missing", func() *view { return serving(newView("CP 3 rr")) }, booleans{true, true, false, false}},
		{"scaling from three to two", func() *view { return serving(newView("CP 2 rrg")) }, booleans{true, true, true, true}},
		{"etcd not responding", func() *view {
			v := serving(newView("CP 1 r"))
			v.probe.etcd = disruption.Etcd{}
			return v
		}, booleans{true, true, false, false}},
		{"etcd has a dead member of two", func() *view {
			v := serving(newView("CP 1 r"))
			v.probe.etcd.Members = append(v.probe.etcd.Members, machineapi.EtcdMember{Name: "gone"})
			return v
		}, booleans{true, true, false, false}},
		{"etcd has a dead member of three", func() *view {
			v := serving(newView("CP 2 rr"))
			v.probe.etcd.Members = append(v.probe.etcd.Members, machineapi.EtcdMember{Name: "gone"})
			return v
		}, booleans{true, true, true, true}},
		{"a learner has no vote", func() *view {
			v := serving(newView("CP 1 r"))
			v.probe.etcd.Members = append(v.probe.etcd.Members, machineapi.EtcdMember{Name: "new", Learner: true})
			return v
		}, booleans{true, true, true, true}},
		{"machines ready, but most members unhealthy", func() *view {
			v := serving(newView("CP 3 rrr"))
			v.probe.etcd.Reports[0].Problem, v.probe.etcd.Reports[1].Problem = "no leader", "no leader"
			return v
		}, booleans{true, true, false, false}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			if diff := cmp.Diff(tt.want, of(tt.view())); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		})
	}
}

func TestUnknownProbeKeepsStatus(t *testing.T) {
	v := serving(newView("CP 1 r"))
	v.Tenant.Status = v.tenantStatus()
	v.probe = probeResult{unknown: true}
	if diff := cmp.Diff(v.Tenant.Status, v.tenantStatus()); diff != "" {
		t.Errorf("the status changed (-want +got):\n%s", diff)
	}
	v.Machines[0] = clustertest.Machine(10, "CP", cloudv1.RoleControlPlane, 'c')
	if s := v.tenantStatus(); s.ControlPlaneReady || s.Ready || !s.Available {
		t.Errorf("a machine that is not ready: %+v", s)
	}
}

func TestLowestVersion(t *testing.T) {
	v := newView("CP 1 r", "w 3 rrg")
	v.Machines[1].Status.KubernetesVersion = "1.34.10"
	v.Machines[2].Status.KubernetesVersion = "1.34.9"
	v.Machines[3].Status.KubernetesVersion = "1.30.0"
	v.Machines[2].Status.TalosVersion = ""
	s := v.tenantStatus()
	if s.KubernetesVersion != "1.34.9" || s.TalosVersion != "1.12.6" {
		t.Errorf("kubernetes %q, talos %q", s.KubernetesVersion, s.TalosVersion)
	}
}

func TestSlowRebootIsNotReportedAsUnreachable(t *testing.T) {
	v := serving(newView("CP 1 r", "w 1 u"))
	restart := &cloudv1.Restart{StartedAt: &v.now}
	v.Machines[1].Spec.Restart = restart
	if c := v.unreachableCondition(v.Machines); c.Status == meta.ConditionTrue {
		t.Errorf("during the restart: %s", c.Message)
	}
	restart.FailedAt = &v.now
	if c := v.unreachableCondition(v.Machines); c.Status != meta.ConditionTrue {
		t.Error("the machine is not reported after its restart has failed")
	}
}

func TestSlowUpdateIsNotReportedAsUnreachable(t *testing.T) {
	v := serving(newView("CP 1 r", "w 1 u"))
	worker := v.Machines[1]
	v.Apply.Slots = []string{cluster.Slot(worker)}
	for step, want := range map[cluster.Step]meta.ConditionStatus{
		{Machine: worker.Name, Reboots: true}:                     meta.ConditionFalse,
		{Machine: worker.Name, Reboots: true, Error: "timed out"}: meta.ConditionTrue,
		{Machine: worker.Name}:                                    meta.ConditionTrue,
	} {
		v.Rollout.Steps = []cluster.Step{step}
		if c := v.unreachableCondition(v.Machines); c.Status != want {
			t.Errorf("step %+v: condition = %+v, want %s", step, c, want)
		}
	}
}

func TestEtcdHealthIsUnknownUntilObserved(t *testing.T) {
	if c := newView("CP 1 m").etcdCondition(); c.Status != meta.ConditionUnknown {
		t.Errorf("condition = %+v, want Unknown", c)
	}
}

func TestAPIStaysReportedWithoutHealthyControlPlane(t *testing.T) {
	v := newView("CP 1 r")
	v.probe.api.Message = "connection refused"
	v.Tenant.Status = v.tenantStatus()
	v.Machines[0] = clustertest.Machine(10, "CP", cloudv1.RoleControlPlane, 'u')
	if c := v.apiCondition(); c.Status != meta.ConditionTrue {
		t.Errorf("condition = %+v, want it to stay True", c)
	}
}

func TestUnreachableCondition(t *testing.T) {
	v := serving(newView("CP 1 r", "w 2 us"))
	s := v.tenantStatus()
	want := []meta.Condition{{
		Type: cloudv1.ConditionMachinesUnreachable, Status: meta.ConditionTrue, Reason: "Unreachable",
		Message: `m20 (10.0.0.20:50000): timed out; if a machine has moved, edit its spec.managementAddress; if it is permanently lost, run "freehold delete machine ID --force"`, LastTransitionTime: clustertest.Now,
	}}
	if diff := cmp.Diff(want, exceptReady(s.Conditions)); diff != "" {
		t.Fatalf("(-want +got):\n%s", diff)
	}
	if diff := cmp.Diff(want, exceptReady(v.groupStatus(v.Groups[1]).Conditions)); diff != "" {
		t.Errorf("group (-want +got):\n%s", diff)
	}
	if got := exceptReady(v.groupStatus(v.Groups[0]).Conditions); len(got) > 0 {
		t.Errorf("conditions of a reachable group = %v, want none", got)
	}

	v.Tenant.Status = s
	v.Machines[1] = clustertest.Machine(20, "w", cloudv1.RoleWorker, 'r')
	v.now = clustertest.Now.Add(time.Hour)
	want[0].Status, want[0].Reason, want[0].Message, want[0].LastTransitionTime = meta.ConditionFalse, "AllReachable", "", v.now
	v.Machines[2] = clustertest.Machine(21, "w", cloudv1.RoleWorker, 'r')
	if diff := cmp.Diff(want, exceptReady(v.tenantStatus().Conditions)); diff != "" {
		t.Errorf("after reconnecting (-want +got):\n%s", diff)
	}
}

func TestUnreachableMessageIsTruncated(t *testing.T) {
	got := serving(newView("CP 1 r", "w 8 uuuuuuuu")).tenantStatus().Conditions[0].Message
	if !strings.Contains(got, " and 3 more") || strings.Count(got, "10.0.0.") != 5 {
		t.Errorf("message %q", got)
	}
}

func TestControlPlaneConditions(t *testing.T) {
	of := func(v *view, kind string) string {
		for _, c := range v.tenantStatus().Conditions {
			if c.Type == kind && c.Status == meta.ConditionTrue {
				return c.Message
			}
		}
		return ""
	}
	if got := exceptReady(serving(newView("CP 1 r", "w 1 c")).tenantStatus().Conditions); len(got) > 0 {
		t.Errorf("conditions = %v, want none", got)
	}

	v := serving(newView("CP 1 r"))
	v.probe.api = kubeprobe.Result{Message: "no answer from https://prod:6443: connection refused"}
	if got := of(v, cloudv1.ConditionAPINotReady); got != v.probe.api.Message {
		t.Errorf("APINotReady: %q", got)
	}
	v.Machines[0] = clustertest.Machine(10, "CP", cloudv1.RoleControlPlane, 'c')
	if got := of(v, cloudv1.ConditionAPINotReady); got != "" {
		t.Errorf("APINotReady while the machine is starting: %q", got)
	}

	v = serving(newView("CP 3 rrr"))
	v.probe.etcd.Members = append(v.probe.etcd.Members, machineapi.EtcdMember{ID: 0xabc, Name: "gone"})
	if got := of(v, cloudv1.ConditionEtcdUnhealthy); !strings.Contains(got, "1 of etcd's 4") || !strings.Contains(got, "gone (abc)") {
		t.Errorf("EtcdUnhealthy: %q", got)
	}
	v.Tenant.DeletionTimestamp = &clustertest.Now
	if got := of(v, cloudv1.ConditionEtcdUnhealthy); got != "" {
		t.Errorf("EtcdUnhealthy of a deleted tenant: %q", got)
	}
	leaving := serving(newView("CP 2 rrx"))
	if got := of(leaving, cloudv1.ConditionEtcdUnhealthy); got != "" {
		t.Errorf("EtcdUnhealthy while a member is being removed: %q", got)
	}
}

func TestControlPlaneOutsideEtcd(t *testing.T) {
	for _, appliedAgo := range []time.Duration{time.Second, time.Hour} {
		v := serving(newView("CP 3 rrc"))
		v.probe.etcd.Members = v.probe.etcd.Members[:2]
		v.probe.etcd.Reports[2].EtcdHealth = machineapi.EtcdHealth{Problem: "etcd is not responding"}
		v.Tenant.Status.Conditions = []meta.Condition{
			{Type: cloudv1.ConditionApplied, Status: meta.ConditionTrue, LastTransitionTime: clustertest.Now.Add(-appliedAgo)},
		}
		message := v.etcdCondition().Message
		reported := strings.Contains(message, "have not joined etcd") && strings.Contains(message, "m12") &&
			strings.Contains(message, "freehold delete machine")
		if reported != (appliedAgo == time.Hour) {
			t.Errorf("%v after the apply, the message is %q", appliedAgo, message)
		}
	}
}

func TestEtcdNotResponding(t *testing.T) {
	applied := func(status meta.ConditionStatus, reason string, ago time.Duration) meta.Condition {
		return meta.Condition{Type: cloudv1.ConditionApplied, Status: status, Reason: reason, LastTransitionTime: clustertest.Now.Add(-ago)}
	}
	long := applied(meta.ConditionTrue, "Applied", time.Hour)
	for _, tt := range []struct {
		name     string
		machines string
		applied  meta.Condition
		want     string // substring of the message; empty for no condition
	}{
		{"machines healthy", "CP 3 rrr", long, "no quorum"},
		{"machines waiting for etcd", "CP 3 ccc", long, "freehold restore tenant"},
		{"most machines unreachable", "CP 3 cuu", long, "bring these machines back online: m11 (10.0.0.11:50000), m12 (10.0.0.12:50000)"},
		{"all machines unreachable", "CP 3 uuu", long, ""},
		{"machines unconfigured", "CP 3 iii", long, ""},
		{"removal blocked", "CP 2 ccc", applied(meta.ConditionFalse, cloudv1.ReasonRemovalBlocked, time.Hour), "no quorum"},
		{"bootstrap in progress", "CP 3 ccc", applied(meta.ConditionFalse, "Applying", time.Hour), ""},
		{"just bootstrapped", "CP 3 ccc", applied(meta.ConditionTrue, "Applied", time.Second), ""},
		{"never bootstrapped", "CP 3 ccc", meta.Condition{}, ""},
		{"no control plane", "w 1 r", long, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			v := newView(tt.machines)
			v.Tenant.Status.Conditions = []meta.Condition{tt.applied}
			var got string
			for _, c := range v.tenantStatus().Conditions {
				if c.Type == cloudv1.ConditionEtcdUnhealthy {
					got = c.Message
				}
			}
			if !strings.Contains(got, tt.want) || tt.want == "" && got != "" {
				t.Errorf("message = %q, want %q", got, tt.want)
			}
		})
	}
}

func TestNextDeadline(t *testing.T) {
	if got := newView("CP 1 r", "w 2 us").nextDeadline(); got != time.Second {
		t.Errorf("got %v, want 1s", got)
	}
	if got := newView("CP 1 r", "w 1 u").nextDeadline(); got != 0 {
		t.Errorf("got %v, want none", got)
	}
}

var viewGen = rapid.Custom(func(t *rapid.T) *view {
	group := rapid.Custom(func(t *rapid.T) string {
		return fmt.Sprintf("%d %s", rapid.IntRange(0, 4).Draw(t, "count"), rapid.StringOfN(rapid.RuneFrom([]rune("rcimgxsu")), 0, 5, -1).Draw(t, "states"))
	})
	var groups []string
	for i, g := range rapid.SliceOfN(group, 0, 4).Draw(t, "groups") {
		groups = append(groups, []string{"A ", "b ", "C ", "d "}[i]+g)
	}
	v := newView(groups...)
	if rapid.Bool().Draw(t, "serving") {
		serving(v)
	}
	if rapid.IntRange(0, 5).Draw(t, "deleting") == 0 {
		v.Tenant.DeletionTimestamp = &clustertest.Now
	}
	v.Tenant.Status.ControlPlaneEndpoint = "https://prod:6443"
	v.Tenant.Status.Conditions = []meta.Condition{{Type: cloudv1.ConditionApplied, Status: meta.ConditionTrue}}
	return v
})

func TestStatusInvariants(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		v := viewGen.Draw(t, "view")
		s := v.tenantStatus()
		if s.Ready && !(s.Available && s.APIReady && s.ControlPlaneReady) {
			t.Fatalf("ready although another health flag is false: %+v", s)
		}
		if s.Phase == "" {
			t.Fatal("no phase")
		}
		c := s.Machines
		if c.Total != len(v.Machines) || c.Healthy > c.Total || c.Connected > c.Total {
			t.Fatalf("counts %+v of %d machines", c, len(v.Machines))
		}
		if s.Phase == cloudv1.PhaseActive {
			expected := 0
			for _, g := range v.Groups {
				expected += g.Spec.Count
				if p := v.groupStatus(g).Phase; p != cloudv1.PhaseActive {
					t.Fatalf("active tenant with a group that is %s", p)
				}
			}
			if c.Healthy != c.Total || c.Total != expected || expected == 0 {
				t.Fatalf("active with %+v, %d expected", c, expected)
			}
		}
		if s.ControlPlaneEndpoint != "https://prod:6443" || s.Conditions[0].Type != cloudv1.ConditionApplied || len(v.Tenant.Status.Conditions) != 1 {
			t.Fatal("modified a field that the tenant controller owns")
		}
		v.Tenant.Status = s
		for _, g := range v.Groups {
			g.Status = v.groupStatus(g)
		}
		for _, m := range v.Machines {
			m.Status = v.machineStatus(m)
		}
		v.now = v.now.Add(time.Millisecond)
		if len(v.updates()) > 0 {
			t.Fatal("derivation is not idempotent")
		}
	})
}

func TestPhaseTransitions(t *testing.T) {
	v := newView()
	expect := func(step string, want cloudv1.Phase) {
		t.Helper()
		if got := v.tenantStatus().Phase; got != want {
			t.Fatalf("%s: %q, want %q", step, got, want)
		}
		v.Tenant.Status = v.tenantStatus()
	}
	expect("created", cloudv1.PhaseForming)
	v.Groups = newView("CP 1 r", "w 2 rr").Groups
	expect("node groups created", cloudv1.PhaseForming)
	v.Machines = newView("CP 1 r", "w 2 rr").Machines
	expect("all machines ready", cloudv1.PhaseActive)
	v.Groups[1].Spec.Count = 3
	expect("count increased", cloudv1.PhaseForming)
	v.Machines = append(v.Machines, clustertest.Machine(40, "w", cloudv1.RoleWorker, 'r'))
	expect("new machine ready", cloudv1.PhaseActive)
	v.Groups[1].Spec.Count = 2
	expect("count decreased", cloudv1.PhaseShrinking)
	v.Machines[3].Status.Stage = cloudv1.StageRemoving
	expect("excess machine being removed", cloudv1.PhaseShrinking)
	v.Machines = v.Machines[:3]
	expect("excess machine removed", cloudv1.PhaseActive)
	v.Machines[2].Status.Stage, v.Machines[2].Status.Ready = cloudv1.StageRestarting, false
	expect("stage drops below ready", cloudv1.PhaseForming)
	v.Tenant.DeletionTimestamp = &clustertest.Now
	expect("deleted", cloudv1.PhaseRemoving)
}

func TestExpiringCACondition(t *testing.T) {
	v := newView()
	condition := func() (out string) {
		for _, c := range v.tenantStatus().Conditions {
			if c.Type == cloudv1.ConditionCAExpiring {
				out = string(c.Status) + " " + c.Message
			}
		}
		return out
	}
	v.probe.expiringCA = talos.CA{Name: "etcd", NotAfter: v.now.Add(caWarningPeriod + time.Hour)}
	if text := condition(); text != "" {
		t.Errorf("condition before the warning period = %q, want none", text)
	}
	v.now = v.now.Add(2 * time.Hour)
	if text := condition(); !strings.HasPrefix(text, "True the etcd CA expires on ") {
		t.Errorf("condition within the warning period = %q", text)
	}
	if text := condition(); !strings.Contains(text, `"freehold rotate tenant `+v.Tenant.Name+`"`) {
		t.Errorf("condition = %q, want the command that rotates the CA", text)
	}
}
