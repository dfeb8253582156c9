package provision

import (
	"bytes"
	"encoding/json"
	"flag"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/testkit"
)

var updateGolden = flag.Bool("update-tenant", false, "rewrite the golden configuration")

func mustRender(t *testing.T, s clustertest.Builder) *rendered {
	t.Helper()
	p, err := (&Provisioner{Modules: provider.Default(), Timing: cluster.Timing{}.WithDefaults()}).render(s.Snapshot, nil)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func TestRenderGolden(t *testing.T) {
	p := mustRender(t, clustertest.Full())
	golden := filepath.Join("testdata", "tenant.tf.json")
	diff := testkit.GoldenDiff(t, golden, string(p.config), *updateGolden)
	if diff != "" {
		t.Errorf("configuration (-want +got):\n%s", diff)
	}
	for range 20 {
		if !bytes.Equal(mustRender(t, clustertest.Full()).config, p.config) {
			t.Fatal("rendering is not deterministic")
		}
	}
	if !json.Valid(p.config) {
		t.Error("not JSON")
	}
}

func TestSecretsStageComesFirst(t *testing.T) {
	s := clustertest.Full()
	if p := mustRender(t, s); len(p.stages) != 2 || bytes.Contains(p.stages[0].Config, []byte("configuration_apply")) {
		t.Errorf("stages: %d", len(p.stages))
	}
	s.Apply.State = &apply.StateInfo{Version: 1}
	if p := mustRender(t, s); len(p.stages) != 1 {
		t.Errorf("stages of a tenant that has secrets: %d", len(p.stages))
	}
}

func TestRenderDefersUnreachableMachine(t *testing.T) {
	s := clustertest.Full()
	at := time.Unix(0, 0)
	s.At("w-0").Status.Connected, s.At("w-0").Status.DisconnectedAt = false, &at
	p := mustRender(t, s)
	if d := cmp.Diff([]string{"cp-0", "cp-1", "cp-2", "w-10"}, p.slots); d != "" || p.deferred.String() == "" {
		t.Errorf("slots (-want +got):\n%s", d)
	}
	// A machine in the state must remain, because omitting it would destroy it.
	s.Apply.Slots = []string{"w-0"}
	if p := mustRender(t, s); len(p.slots) != 5 {
		t.Errorf("slots %v", p.slots)
	}
}

func TestRenderKeepsSlotUntilRemovalIsReady(t *testing.T) {
	s := clustertest.Full().Removing("w-10")
	s.Apply.Slots = []string{"cp-0", "cp-1", "cp-2", "w-0", "w-10"}
	if p := mustRender(t, s); len(p.slots) != 5 || len(guard(s.Snapshot).Slots) != 0 {
		t.Errorf("slots %v", p.slots)
	}
	s.Removals.Entries[0].Destroyable = true
	p := mustRender(t, s)
	if d := cmp.Diff([]string{"cp-0", "cp-1", "cp-2", "w-0"}, p.slots); d != "" {
		t.Errorf("slots (-want +got):\n%s", d)
	}
	if d := cmp.Diff([]string{"w-10"}, guard(s.Snapshot).Slots); d != "" {
		t.Errorf("guard (-want +got):\n%s", d)
	}
}

func TestUnreachableRemovalCausesNoApply(t *testing.T) {
	s := clustertest.Full().Removing("cp-2")
	s.Apply.Slots, s.Bootstrap.Done = []string{"cp-0", "cp-1", "cp-2", "w-0", "w-10"}, true
	s.Apply.State = &apply.StateInfo{Version: 1}
	s.Apply.Applied = mustRender(t, clustertest.Full()).digest
	at := time.Unix(0, 0)
	s.At("cp-2").Status.Connected, s.At("cp-2").Status.DisconnectedAt = false, &at
	waiting := Constraints{RemovalBlockers: removal.Blockers{{Reason: removal.Blocked, Message: "m-cp-2 is unreachable"}}}
	v := decide(s.Snapshot, mustRender(t, s), waiting, at)
	if v.reason != "RemovalBlocked" || !strings.Contains(v.message, "m-cp-2") {
		t.Errorf("decision while the machine is unreachable = %+v", v)
	}
	// Other changes are applied with the machine excluded.
	s.Tenant.Spec.KubernetesVersion = "1.35.1"
	p := mustRender(t, s)
	if v := decide(s.Snapshot, p, Constraints{}, at); v.reason != cloudv1.ReasonApplying || v.message != "spec changed" || len(p.exclude) != 1 {
		t.Errorf("decision after a spec change = %+v, excluding %v", v, p.exclude)
	}
	s.Apply.Applied = p.goal()
	if v := decide(s.Snapshot, p, waiting, at); v.reason == cloudv1.ReasonApplying || !strings.Contains(v.message, "m-cp-2") {
		t.Errorf("decision after the apply = %+v", v)
	}
	s.Removals.Entries[0].Destroyable = true
	if v := decide(s.Snapshot, mustRender(t, s), Constraints{}, at); v.reason != cloudv1.ReasonApplying || v.message != "remove cp-2 ()" {
		t.Errorf("decision once the removal is ready = %+v", v)
	}
}

func TestRenderWaitsForFirstProbe(t *testing.T) {
	s := clustertest.Full()
	s.At("w-0").Status.Connected = false
	if p := mustRender(t, s); p.blocker == "" || len(p.stages) > 0 {
		t.Errorf("rendered before w-0 was probed: %v", p.slots)
	}
	s.Apply.Slots = []string{"w-0"}
	if p := mustRender(t, s); p.blocker != "" {
		t.Errorf("blocked by a machine that is already in the state: %s", p.blocker)
	}
}

func TestRenderExcludesUnreachableMachines(t *testing.T) {
	s := clustertest.Full()
	s.Apply.Slots = []string{"cp-0", "w-0"}
	whole := mustRender(t, s)
	at := time.Unix(0, 0)
	for _, slot := range s.Apply.Slots {
		s.At(slot).Status.Connected, s.At(slot).Status.DisconnectedAt = false, &at
	}
	p := mustRender(t, s)
	want := []string{MachineAddress("cp-0"), MachineAddress("w-0")}
	if d := cmp.Diff(want, p.stages[len(p.stages)-1].Exclude); d != "" {
		t.Errorf("excluded (-want +got):\n%s", d)
	}
	if p.digest != whole.digest || p.goal() == whole.goal() {
		t.Errorf("goal %q", p.goal())
	}
	for name, c := range map[string]struct {
		applied, reason string
		apply           bool
	}{
		"fully applied":                 {p.digest, "Applied", false},
		"applied with exclusions":       {p.goal(), "Waiting", false},
		"older config applied":          {"old", "Applying", true},
		"applied with other exclusions": {p.digest + " without " + MachineAddress("w-0"), "Applying", true},
		"nothing is applied yet":        {"", "Applying", true},
	} {
		s.Apply.Applied = c.applied
		if v := decide(s.Snapshot, p, Constraints{}, at); v.reason != c.reason || (v.reason == cloudv1.ReasonApplying) != c.apply {
			t.Errorf("%s: %+v", name, v)
		}
	}
	s.Apply.Applied = p.goal()
	if v := decide(s.Snapshot, whole, Constraints{}, at); v.reason != cloudv1.ReasonApplying {
		t.Errorf("decision after reconnecting = %+v", v)
	}
}

func TestRenderExcludesMachinesOutsideRollouts(t *testing.T) {
	s := clustertest.Full().Removing("cp-2")
	s.Apply.Slots = []string{"cp-0", "cp-1", "cp-2"}
	for _, slot := range s.Apply.Slots {
		s.At(slot).Status.Maintenance = slot == "cp-0"
	}
	if d := cmp.Diff([]string{MachineAddress("cp-0"), MachineAddress("cp-2")}, mustRender(t, s).exclude); d != "" {
		t.Errorf("excluded (-want +got):\n%s", d)
	}
}

func TestRenderCreatesInstancesFirst(t *testing.T) {
	s := clustertest.InCloud(clustertest.New().With("cp", cloudv1.RoleControlPlane, 3).With("w", cloudv1.RoleWorker, 1))
	if p := mustRender(t, s); p.blocker == "" {
		t.Error("creates instances before the endpoint is known")
	}
	s.Endpoint.Slot = "cp-0"
	p := mustRender(t, s)
	if d := cmp.Diff([]string{"cp-0", "cp-1", "cp-2", "w-0"}, p.slots); d != "" || p.blocker != "" {
		t.Errorf("slots (-want +got):\n%s%s", d, p.blocker)
	}
	if bytes.Contains(p.config, []byte("configuration_apply")) || bytes.Contains(p.config, []byte("bootstrap")) || !bytes.Contains(p.config, []byte("user_data")) {
		t.Errorf("configuration:\n%s", p.config)
	}
}

func TestRenderWaitsForBootingInstances(t *testing.T) {
	s := clustertest.InCloud(clustertest.New().With("cp", cloudv1.RoleControlPlane, 1, 0))
	s.Endpoint.URL, s.Endpoint.Slot = "https://10.0.1.0:6443", "cp-0"
	at := s.Tenant.CreatedAt
	s.At("cp-0").Status.Connected, s.At("cp-0").Status.DisconnectedAt = false, &at
	if p := mustRender(t, s); p.blocker == "" {
		t.Error("not blocked, although there is nothing to apply")
	}
	s.Groups[0].Spec.Count = 2
	if p := mustRender(t, s); p.blocker != "" {
		t.Errorf("a booting instance blocks the creation of another: %s", p.blocker)
	}
}

func TestRenderImportsUntrackedInstances(t *testing.T) {
	s := clustertest.InCloud(clustertest.New().With("cp", cloudv1.RoleControlPlane, 1, 0).With("w", cloudv1.RoleWorker, 1))
	s.Endpoint.URL, s.Endpoint.Slot, s.Apply.DirtySlots = "https://10.0.1.0:6443", "cp-0", []string{"cp-0", "w-0", "w-1"}
	want := []provider.Slot{{Key: "w-0", Untracked: true}, {Key: "w-1", Untracked: true, Surplus: true}}
	if d := cmp.Diff(want, instanceSlots(s.Snapshot, s.Groups[1])); d != "" {
		t.Errorf("slots (-want +got):\n%s", d)
	}
	p := mustRender(t, s)
	if d := cmp.Diff([]string{"w-0", "w-1"}, p.imports); d != "" || !bytes.Contains(p.config, []byte(`"import"`)) {
		t.Errorf("imports (-want +got):\n%s", d)
	}
}

func TestGuardAllowsTaintedInstances(t *testing.T) {
	s := clustertest.InCloud(clustertest.New().With("cp", cloudv1.RoleControlPlane, 2, 0, 1))
	s.Apply.Provisioned[1].Tainted = true
	s.Machines = s.Machines[:1]
	if d := cmp.Diff([]string{"cp-1"}, guard(s.Snapshot).Slots); d != "" {
		t.Errorf("guard (-want +got):\n%s", d)
	}
}

func TestRenderDestroysUnreachableInstance(t *testing.T) {
	s := clustertest.InCloud(clustertest.Full()).Removing("w-10")
	s.Apply.Slots, s.Removals.Entries[0].Destroyable = []string{"cp-0", "cp-1", "cp-2", "w-0", "w-10"}, true
	at := s.Tenant.CreatedAt
	s.At("w-10").Status.Connected, s.At("w-10").Status.DisconnectedAt = false, &at
	p := mustRender(t, s)
	if len(p.exclude) != 0 || bytes.Contains(p.config, []byte("w-10")) {
		t.Errorf("the instance is not destroyed; excluded: %v", p.exclude)
	}
}
