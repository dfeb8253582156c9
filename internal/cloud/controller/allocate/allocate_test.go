package allocate

import (
	"context"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestNextRemovals(t *testing.T) {
	cp, w := cloudv1.RoleControlPlane, cloudv1.RoleWorker
	for name, c := range map[string]struct {
		tenant clustertest.Builder
		claims map[string]provider.Claim
		want   []string
	}{
		"at count":                        {clustertest.New().With("cp", cp, 3, 0, 1, 2).With("w", w, 2, 0, 1), nil, nil},
		"below count":                     {clustertest.New().With("w", w, 5, 0, 1), nil, nil},
		"the highest slots":               {clustertest.New().With("w", w, 1, 0, 1, 2), nil, []string{"w-2", "w-1"}},
		"slots sort numerically":          {clustertest.New().With("w", w, 2, 2, 9, 10), nil, []string{"w-10"}},
		"annotated ones first":            {clustertest.New().With("w", w, 2, 0, 1, 2).Annotated("w-0"), nil, []string{"w-0"}},
		"annotated but not surplus":       {clustertest.New().With("w", w, 2, 0, 1).Annotated("w-0"), nil, nil},
		"deleted regardless of count":     {clustertest.New().With("w", w, 3, 0, 1, 2).Deleting("w-0"), nil, []string{"w-0"}},
		"deleted counts toward surplus":   {clustertest.New().With("w", w, 2, 0, 1, 2).Deleting("w-0"), nil, []string{"w-0"}},
		"deleting, then annotated":        {clustertest.New().With("w", w, 1, 0, 1, 2).Deleting("w-2").Annotated("w-0"), nil, []string{"w-2", "w-0"}},
		"already scheduled":               {clustertest.New().With("w", w, 1, 0, 1, 2).Removing("w-1", "w-2"), nil, nil},
		"one control plane at a time":     {clustertest.New().With("cp", cp, 1, 0, 1, 2), nil, []string{"cp-2"}},
		"none while one is leaving":       {clustertest.New().With("cp", cp, 1, 0, 1, 2).Removing("cp-2"), nil, nil},
		"one across control-plane groups": {clustertest.New().With("cp", cp, 1, 0, 1).With("cq", cp, 1, 0, 1), nil, []string{"cp-1"}},
		"workers are not blocked":         {clustertest.New().With("cp", cp, 1, 0, 1).With("w", w, 0, 0).Removing("cp-1"), nil, []string{"w-0"}},
		"address changed": {clustertest.New().With("w", w, 1, 0),
			map[string]provider.Claim{"w": {Addresses: []string{"10.9.9.9"}}}, []string{"w-0"}},
		"address removed": {clustertest.New().With("w", w, 2, 0, 1, 2),
			map[string]provider.Claim{"w": {Addresses: []string{"10.0.1.1", "10.0.1.2"}}}, []string{"w-0"}},
		"addresses in another order": {clustertest.New().With("w", w, 2, 0, 1),
			map[string]provider.Claim{"w": {Addresses: []string{"10.0.1.1", "10.0.1.0"}}}, nil},
		"the same address": {clustertest.New().With("w", w, 1, 0),
			map[string]provider.Claim{"w": {Addresses: []string{"10.0.1.0:50000"}}}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			var got []string
			for _, r := range nextRemovals(c.tenant.Snapshot, c.claims, time.Unix(0, 0)) {
				got = append(got, r.Slot)
			}
			if d := cmp.Diff(c.want, got); d != "" {
				t.Errorf("removals (-want +got):\n%s", d)
			}
		})
	}
}

func TestDeletedGroupRemovesAll(t *testing.T) {
	s := clustertest.New().With("w", cloudv1.RoleWorker, 2, 0, 1)
	at := time.Unix(0, 0)
	s.Groups[0].DeletionTimestamp = &at
	if got := nextRemovals(s.Snapshot, nil, at); len(got) != 2 || got[0].Reason != cluster.RemovalGroupDeleted {
		t.Errorf("removals %v", got)
	}
}

func TestUnboundAddresses(t *testing.T) {
	s := clustertest.New().With("w", cloudv1.RoleWorker, 3, 0, 1).Removing("w-0")
	got := unboundAddresses(s.Snapshot, "w", provider.Claim{Addresses: []string{"10.0.1.1:50000", "10.0.1.0", "10.0.1.9"}})
	if d := cmp.Diff([]string{"10.0.1.0", "10.0.1.9"}, got); d != "" {
		t.Errorf("open (-want +got):\n%s", d)
	}
}

func TestEndpointSuccessor(t *testing.T) {
	running := func() clustertest.Builder {
		s := clustertest.Full()
		s.Bootstrap.Done, s.Apply.Slots = true, []string{"cp-0", "cp-1", "w-0"}
		return s
	}
	explicit := running().Deleting("cp-0")
	explicit.Tenant.Spec.ControlPlaneEndpoint = "https://prod.example.com:6443"
	unreachable := running().Removing("cp-0")
	unreachable.Apply.Slots = append(unreachable.Apply.Slots, "cp-2")
	at := time.Unix(0, 0)
	unreachable.At("cp-1").Status.Connected, unreachable.At("cp-1").Status.DisconnectedAt = false, &at
	alone := running().Removing("cp-0")
	alone.Apply.Slots = []string{"cp-0"}
	fresh := running().Removing("cp-0")
	fresh.Bootstrap.Done, fresh.Apply.Slots = false, nil
	for name, c := range map[string]struct {
		tenant clustertest.Builder
		want   string
	}{
		"host retained":          {running(), ""},
		"host removing":          {running().Removing("cp-0"), "cp-1"},
		"host deleted":           {running().Deleting("cp-0"), "cp-1"},
		"peer removing":          {running().Removing("cp-1"), ""},
		"first peer unreachable": {unreachable, "cp-2"},
		"no peer has joined":     {alone, ""},
		"not bootstrapped":       {fresh, "cp-1"},
		"endpoint in spec":       {explicit, ""},
	} {
		got := ""
		if m := endpointSuccessor(c.tenant.Snapshot); m != nil {
			got = cluster.Slot(m)
		}
		if got != c.want {
			t.Errorf("%s: successor = %q, want %q", name, got, c.want)
		}
	}
}

func TestPoolSkipsDuplicates(t *testing.T) {
	s := clustertest.New().With("w", cloudv1.RoleWorker, 4, 0, 1, 2, 3)
	for i, m := range s.Machines {
		m.Status.Maintenance = true
		m.Status.Hardware.UUID, m.Status.Network.Addresses = "shared-by-vendor", []string{"10.0.0.1", "10.1.0.1"}
		if i == 3 {
			m.Status.Network.Addresses = []string{"10.0.0.2"}
		}
		m.Labels = nil
	}
	names := func(p *pool) (out []string) {
		for _, m := range p.machines {
			out = append(out, m.Name)
		}
		return out
	}
	if d := cmp.Diff([]string{"m-w-0", "m-w-3"}, names(newPool(s.Machines))); d != "" {
		t.Errorf("the pool (-want +got):\n%s", d)
	}
	s.Machines[2].Labels = map[string]string{cloudv1.LabelTenant: "other"}
	p := newPool(s.Machines)
	if d := cmp.Diff([]string{"m-w-3"}, names(p)); d != "" || !strings.Contains(strings.Join(p.skipped, " "), "is the same machine as m-w-2") {
		t.Errorf("pool with an assigned duplicate (-want +got):\n%s %v", d, p.skipped)
	}
}

func TestReplaceOutdatedMachines(t *testing.T) {
	prepare := func() clustertest.Builder {
		s := clustertest.InCloud(clustertest.New().With("w", cloudv1.RoleWorker, 3, 0, 1, 2))
		s.Groups[0].Annotations = map[string]string{cloudv1.AnnotationReplaceMachines: "true"}
		for i, m := range s.Machines {
			m.Status.Ready = true
			s.Apply.Provisioned[i].Fingerprint = map[bool]string{true: "new", false: "old"}[i == 0]
		}
		return s
	}
	disabled, unhealthy, busy, fewer := prepare(), prepare(), prepare().Removing("w-2"), prepare()
	disabled.Groups[0].Annotations = nil
	unhealthy.At("w-0").Status.Ready = false
	fewer.Groups[0].Spec.Count = 4
	for name, c := range map[string]struct {
		tenant clustertest.Builder
		want   []string
	}{
		"enabled":       {prepare(), []string{"w-1"}},
		"disabled":      {disabled, nil},
		"one unhealthy": {unhealthy, nil},
		"one removing":  {busy, nil},
		"one missing":   {fewer, nil},
	} {
		if got := Replacing(c.tenant.Snapshot, provider.Default()); got != (name != "disabled") {
			t.Errorf("%s: Replacing = %v", name, got)
		}
		var got []string
		for _, r := range nextRemovals(c.tenant.Snapshot, map[string]provider.Claim{"w": {Fingerprint: "new"}}, clustertest.Now) {
			got = append(got, r.Slot)
		}
		if d := cmp.Diff(c.want, got); d != "" {
			t.Errorf("%s: removals (-want +got):\n%s", name, d)
		}
	}
}

func TestBootstrapCandidate(t *testing.T) {
	s := clustertest.Full()
	s.At("cp-0").Status.Connected = false
	if m := bootstrapCandidate(s.Snapshot); m != nil {
		t.Errorf("candidate = %s, want none after one was chosen", m.Name)
	}
	s.Bootstrap.Slot, s.Endpoint.URL = "", ""
	if m := bootstrapCandidate(s.Snapshot); m != s.At("cp-1") {
		t.Errorf("candidate = %v, want cp-1", m)
	}
}

func TestEtcdIsBootstrappedAtEndpoint(t *testing.T) {
	const first, second, third = "https://10.0.1.0:6443", "https://10.0.1.1:6443", "https://10.0.1.2:6443"
	for name, c := range map[string]struct {
		slots                            []int
		endpointSlot, derived, specified string
		wantBootstrap, wantEndpoint      string
	}{
		"its VM boots last":           {slots: []int{0, 1, 2}, endpointSlot: "cp-0", wantEndpoint: first},
		"its VM has booted":           {slots: []int{0, 1, 2}, endpointSlot: "cp-2", wantBootstrap: "cp-2", wantEndpoint: third},
		"specified as a slow machine": {slots: []int{0, 1, 2}, specified: first},
		"its VM is created last":      {slots: []int{1, 2}, endpointSlot: "cp-0"},
		"already derived":             {slots: []int{0, 1, 2}, derived: first, wantEndpoint: first},
		"its machine was removed":     {slots: []int{0, 1}, derived: third, wantBootstrap: "cp-1", wantEndpoint: second},
		"specified as a machine":      {slots: []int{0, 1, 2}, specified: third, wantBootstrap: "cp-2"},
		"specified as a balancer":     {slots: []int{0, 1, 2}, specified: "https://lb:6443", wantBootstrap: "cp-1"},
		"named as a slow machine":     {slots: []int{0, 1, 2}, specified: "https://10.0.1.0.test"},
		"named as a machine":          {slots: []int{0, 1, 2}, specified: "https://10.0.1.2.test:6443", wantBootstrap: "cp-2"},
		"specified, but not bound":    {slots: []int{0, 1}, specified: third},
		"maybe a slow machine's":      {slots: []int{0, 1, 2}, specified: "https://10.0.9.9:6443"},
		"not chosen yet":              {slots: []int{0, 1, 2}, wantBootstrap: "cp-1", wantEndpoint: second},
	} {
		s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 3, c.slots...)
		if slow := s.At("cp-0"); slow != nil {
			slow.Status = cloudv1.MachineStatus{}
		}
		s.Endpoint.Slot, s.Endpoint.URL = c.endpointSlot, c.derived
		s.Tenant.Spec.ControlPlaneEndpoint = c.specified
		if address, ok := strings.CutSuffix(s.EndpointHost(), ".test"); ok {
			s.Endpoint.Resolved = cluster.ResolvedName{Name: s.EndpointHost(), Addresses: []string{address}}
		}
		(&allocation{Snapshot: s.Snapshot}).chooseEndpoint(nil)
		if s.Bootstrap.Slot != c.wantBootstrap || s.Endpoint.URL != c.wantEndpoint {
			t.Errorf("%s: got bootstrap %q and derived endpoint %q, want %q and %q",
				name, s.Bootstrap.Slot, s.Endpoint.URL, c.wantBootstrap, c.wantEndpoint)
		}
	}
}

func TestEndpointSlot(t *testing.T) {
	s := clustertest.InCloud(clustertest.New().With("cp", cloudv1.RoleControlPlane, 3).With("w", cloudv1.RoleWorker, 1))
	if got := endpointSlot(s.Snapshot, s.Provisioners(provider.Default())); got != "cp-0" {
		t.Errorf("endpointSlot = %q, want cp-0", got)
	}
}

func TestEntryRemovedEarlierDoesNotDecideAScaleDown(t *testing.T) {
	s := clustertest.New().With("w", cloudv1.RoleWorker, 2, 0, 1).Snapshot
	s.At("w-0").Status.TalosVersion = "1.12.6"
	s.At("w-0").Status.ConfigDigest = "digest"
	s.At("w-0").Status.Settings = &cloudv1.ResolvedSettings{Entry: cloudv1.MachineSettings{Match: "removed"}}
	s = WithSettings(s)
	s.Groups[0].Spec.Count = 1
	s.At("w-1").Status.Ready = false
	if got := nextRemovals(s, nil, time.Unix(0, 0)); len(got) != 1 || got[0].Slot != "w-1" {
		t.Errorf("removals = %+v, want the unhealthy w-1", got)
	}
}

func TestScaleDownFollowsMachineSettings(t *testing.T) {
	for name, c := range map[string]struct {
		had, has []string // the slots that have an entry in spec.machines before and after the edit
		want     string
	}{
		"an entry is removed":    {[]string{"w-0", "w-1", "w-2"}, []string{"w-1", "w-2"}, "w-0"},
		"a machine has no entry": {[]string{"w-0", "w-2"}, []string{"w-0", "w-2"}, "w-1"},
	} {
		s := clustertest.New().With("w", cloudv1.RoleWorker, 2, 0, 1, 2).Snapshot
		for _, slot := range c.had {
			s.At(slot).Status.Settings = &cloudv1.ResolvedSettings{Entry: cloudv1.MachineSettings{Match: slot}}
		}
		for _, slot := range c.has {
			s.Groups[0].Spec.Machines = append(s.Groups[0].Spec.Machines, cloudv1.MachineSettings{Match: slot})
		}
		if got := nextRemovals(s, nil, time.Unix(0, 0)); len(got) != 1 || got[0].Slot != c.want {
			t.Errorf("%s: removals = %+v, want %s", name, got, c.want)
		}
	}
}

func TestBalancerNeedsNoOtherControlPlane(t *testing.T) {
	s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 3, 1)
	s.Tenant.Spec.ControlPlaneEndpoint = "https://10.0.9.9:6443"
	if !AwaitsEndpoint(s.Snapshot) || bootstrapCandidate(s.Snapshot) != nil {
		t.Fatal("the bootstrap does not wait for an endpoint that may be a missing machine")
	}
	listening := func(_ context.Context, _, address string) (net.Conn, error) {
		if address != "10.0.9.9:6443" {
			return nil, syscall.ECONNREFUSED
		}
		conn, _ := net.Pipe()
		return conn, nil
	}
	if !accepts(t.Context(), listening, "https://10.0.9.9:6443") || accepts(t.Context(), listening, "https://10.0.9.9") {
		t.Error("want only the port that listens to accept")
	}
	s.Endpoint.Listening = s.Tenant.Spec.ControlPlaneEndpoint
	if AwaitsEndpoint(s.Snapshot) || bootstrapCandidate(s.Snapshot) != s.At("cp-1") {
		t.Error("the bootstrap waits although the endpoint is a load balancer")
	}
}

func TestCanceledScaleUpRemovesTheNewInstance(t *testing.T) {
	s := clustertest.InCloud(clustertest.New().With("w", cloudv1.RoleWorker, 1, 0, 1))
	s.Machines = s.Machines[:1] // The instance in w-1 has just been created.
	s.At("w-0").Status = cloudv1.MachineStatus{DisconnectedAt: &clustertest.Now}
	err := testkit.Store(t, cloud.Kinds()...).Update(t.Context(), func(tx store.Tx) error {
		if err := cloud.NodeGroups.Create(tx, s.Group("w")); err != nil {
			return err
		}
		return (&allocation{Snapshot: s.Snapshot, tx: tx}).adopt()
	})
	if err != nil {
		t.Fatal(err)
	}
	if removals := plannedRemovals(s.Snapshot, nil, clustertest.Now); len(removals) != 1 || removals[0].Slot != "w-1" {
		t.Errorf("removals = %+v, want only w-1", removals)
	}
}

func TestScaleDownKeepsItsChoice(t *testing.T) {
	s := clustertest.New().With("w", cloudv1.RoleWorker, 1, 0, 1, 2)
	choose := func(count int, want ...string) {
		t.Helper()
		s.Groups[0].Spec.Count = count
		if leaving, changed := changedChoices(s.Snapshot, nil)["w"]; changed {
			s.Groups[0].Status.Leaving = leaving
		}
		if d := cmp.Diff(want, s.Groups[0].Status.Leaving); d != "" {
			t.Errorf("count %d: leaving (-want +got):\n%s", count, d)
		}
	}
	choose(1, "m-w-1", "m-w-2")
	s.At("w-0").Status.Ready = false
	choose(1, "m-w-1", "m-w-2")
	choose(2, "m-w-2")
	choose(3)
	choose(2, "m-w-0")
	s.Annotated("w-1")
	choose(2, "m-w-1")
	s.Removals.Entries = []cluster.Removal{{Slot: "w-1", Machine: "m-w-1", Reason: cluster.RemovalScaleDown, Committed: true}}
	s.Annotated("w-0")
	choose(2)
}
