package cloud

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func progressTenant(phase cloudv1.Phase, ready bool) *cloudv1.Tenant {
	t := &cloudv1.Tenant{Metadata: meta.Metadata{Name: "demo"}}
	t.Status = cloudv1.TenantStatus{Phase: phase, Ready: ready, APIReady: ready, ControlPlaneReady: ready, Machines: cloudv1.MachineCounts{Total: 2}}
	if ready {
		t.Status.Conditions = []meta.Condition{{Type: meta.ConditionReady, Status: meta.ConditionTrue}}
	}
	return t
}

func progressMachine(name, slot string, stage cloudv1.Stage, ready bool) *cloudv1.Machine {
	m := &cloudv1.Machine{Metadata: meta.Metadata{
		Name: name, Labels: map[string]string{cloudv1.LabelNodeGroup: "demo-worker"}, Annotations: map[string]string{cloudv1.AnnotationSlot: slot},
	}}
	m.Spec.ManagementAddress = "10.0.0." + slot
	m.Status = cloudv1.MachineStatus{DisplayName: "demo-worker-" + slot, DisplayStage: stage, Ready: ready}
	if stage == cloudv1.StageReady && !ready {
		m.Status.DisplayStage = cloudv1.StageNotReady
	}
	return m
}

// at renders the status area at d after the start.
func (p *progress) at(d time.Duration) string {
	return "\n" + strings.Join(p.Lines(&ui.Screen{}, p.started.Add(d)), "\n") + "\n"
}

func TestProgressLines(t *testing.T) {
	start := epoch
	p := newProgress("demo", resource.Ready, start)
	p.observeTenant(progressTenant(cloudv1.PhaseForming, false), start)
	p.observeMachine(progressMachine("m0", "0", cloudv1.StageInitializing, false), start)
	p.observeMachine(progressMachine("m1", "1", cloudv1.StageInitializing, false), start.Add(time.Second))
	p.observeApply(&cloudv1.Apply{ID: "1", StartedAt: start, Result: cloudv1.ApplyRunning, Phase: "applying", Resources: []cloudv1.ApplyResource{
		{Address: "data.x.y", Action: "read", State: "done"},
		{Address: "talos_machine_secrets.cluster", Action: "create", State: "done", Seconds: 1},
		{Address: `talos_machine_configuration_apply.machine["demo-worker-0"]`, Action: "create", State: "done"},
		{Address: `talos_machine_configuration_apply.machine["demo-worker-1"]`, Action: "create", State: "running", StartedAt: start.Add(time.Second)},
		{Address: "talos_machine_bootstrap.cluster", Action: "create", State: "pending"},
	}})
	if diff := cmp.Diff(`
⠋ tenant demo  forming  3.0s   machines 0/2   · api   · control plane   · ready
  ⠋ apply applying  3.0s   ━━━━━━━━┄┄┄┄┄┄┄┄ 2/4
      talos_machine_configuration_apply.machine[demo-worker-1] 2.0s
  ⠋ demo-worker-0  10.0.0.0  initializing    for 3.0s
  ⠋ demo-worker-1  10.0.0.1  initializing    for 2.0s
`, p.at(3*time.Second)); diff != "" {
		t.Error(diff)
	}
	p.observeApply(&cloudv1.Apply{ID: "1", StartedAt: start, Result: "succeeded", Seconds: 4})
	p.observeMachine(progressMachine("m0", "0", cloudv1.StageReady, true), start.Add(5*time.Second))
	p.observeMachine(progressMachine("m1", "1", cloudv1.StageReady, false), start.Add(5*time.Second))
	p.observeTenant(progressTenant(cloudv1.PhaseActive, true), start.Add(6*time.Second))
	if diff := cmp.Diff(`
✓ tenant demo  active  6.0s   machines 0/2   ✓ api   ✓ control plane   ✓ ready
  ✓ apply succeeded  4.0s
  ✓ demo-worker-0  10.0.0.0  ready           after 5.0s
  ⠋ demo-worker-1  10.0.0.1  not-ready       for 1.0s
`, p.at(6*time.Second)); diff != "" {
		t.Error(diff)
	}
	deleting := progressTenant(cloudv1.PhaseRemoving, true)
	deleting.Metadata.DeletionTimestamp = &start
	p.observeTenant(deleting, start.Add(7*time.Second))
	p.releaseMachine("m1", start.Add(8*time.Second))
	p.observeTenant(nil, start.Add(9*time.Second))
	if diff := cmp.Diff(`
✓ tenant demo  deleted  9.0s
  ✓ demo-worker-0  10.0.0.0  released        after 9.0s
  ✓ demo-worker-1  10.0.0.1  released        after 8.0s
`, p.at(9*time.Second)); diff != "" {
		t.Error(diff)
	}
}

func TestProblemsAreReportedOnce(t *testing.T) {
	p := newProgress("demo", resource.Ready, epoch)
	tenant := progressTenant(cloudv1.PhaseForming, false)
	tenant.Status.Conditions = []meta.Condition{
		{Type: cloudv1.ConditionApplied, Status: meta.ConditionFalse, Reason: "Waiting", Message: "no control-plane machine yet"},
		{Type: cloudv1.ConditionMachinesMissing, Status: meta.ConditionTrue, Message: "2 machines are missing"},
	}
	warnings := func(notes []ui.Note) (out []string) {
		for _, n := range notes {
			if n.Warning {
				out = append(out, n.Text)
			}
		}
		return out
	}
	if diff := cmp.Diff([]string{"! MachinesMissing: 2 machines are missing"}, warnings(p.observeTenant(tenant, epoch))); diff != "" {
		t.Error(diff)
	}
	if again := warnings(p.observeTenant(tenant, epoch)); len(again) > 0 {
		t.Errorf("reported again: %q", again)
	}
	if timeoutReason := p.timeoutReason(); !strings.Contains(timeoutReason, "no control-plane machine yet") {
		t.Errorf("the reason is missing: %s", timeoutReason)
	}
}

func TestRolloutWarnsOnlyWhenStopped(t *testing.T) {
	for reason, want := range map[string]ui.Note{
		"Upgrading": {Text: "rollout: 1 of 2"},
		"Stopped":   ui.Warning("Updating: 1 of 2"),
	} {
		p := newProgress("demo", resource.Ready, epoch)
		p.observeTenant(progressTenant(cloudv1.PhaseActive, false), epoch)
		tenant := progressTenant(cloudv1.PhaseActive, false)
		tenant.Status.Conditions = []meta.Condition{
			{Type: cloudv1.ConditionApplied, Status: meta.ConditionFalse, Reason: "Updating", Message: "1 of 2"},
			{Type: cloudv1.ConditionUpdating, Status: meta.ConditionTrue, Reason: reason, Message: "1 of 2"},
		}
		notes := append(p.observeTenant(tenant, epoch), p.observeTenant(tenant, epoch)...)
		if diff := cmp.Diff([]ui.Note{want}, notes); diff != "" {
			t.Errorf("%s: %s", reason, diff)
		}
	}
}

var epoch = time.Date(2026, 5, 28, 9, 0, 0, 0, time.UTC)

func TestHealthyTenantIsNotReadyDuringRollout(t *testing.T) {
	p := newProgress("demo", resource.Ready, epoch)
	saysReady := func(tenant *cloudv1.Tenant) bool {
		return slices.ContainsFunc(p.observeTenant(tenant, epoch), func(n ui.Note) bool { return n.Text == "tenant demo: ready" })
	}
	updating := progressTenant(cloudv1.PhaseActive, true)
	updating.Status.Conditions[0].Status = meta.ConditionFalse
	if saysReady(updating) || strings.Contains(p.at(0), "✓ ready") {
		t.Error("the tenant was reported as ready during its rollout")
	}
	if !saysReady(progressTenant(cloudv1.PhaseActive, true)) {
		t.Error("the tenant was not reported as ready after its rollout")
	}
}

func TestInstallProblemIsReportedOnce(t *testing.T) {
	p := newProgress("demo", resource.Ready, epoch)
	m := progressMachine("m0", "0", cloudv1.StageInitializing, false)
	p.observeMachine(m, epoch)
	m.Status.Maintenance = true
	m.Status.Install = &cloudv1.Install{Error: "wrong media"}
	notes := append(p.observeMachine(m, epoch), p.observeMachine(m, epoch)...)
	if len(notes) != 1 || !notes[0].Warning || !strings.Contains(notes[0].Text, "wrong media") {
		t.Errorf("notes = %+v", notes)
	}
}

func TestRolloutTextNamesAddOns(t *testing.T) {
	tenant := &cloudv1.Tenant{}
	tenant.Status.Conditions = []meta.Condition{{Type: cloudv1.ConditionApplied, Reason: cloudv1.ReasonUpdating, Message: "waiting for kube-proxy"}}
	if got := rolloutText(tenant); got != "rollout: waiting for kube-proxy" {
		t.Errorf("got %q", got)
	}
}

func TestProgressOfVMs(t *testing.T) {
	p := newProgress("demo", resource.Ready, epoch)
	vm := &atlasv1.VirtualMachine{}
	vm.Status.Conditions = []meta.Condition{{Type: meta.ConditionReady, Reason: atlasv1.ReasonImageNotReady, Message: "40%"}}
	if notes := append(p.observeVM(vm, false), p.observeVM(vm, false)...); len(notes) != 1 || !strings.Contains(p.at(0), "40%") {
		t.Errorf("during the download: %v, %s", notes, p.at(0))
	}
	p.observeVM(vm, true)
	if strings.Contains(p.at(0), "40%") {
		t.Error("the download is still shown")
	}
	for _, test := range []struct {
		resource        string
		creating, fails bool
	}{
		{"atlas_reserved_address.a", true, true},
		{"atlas_reserved_address.a", false, false},
		{"talos_machine_bootstrap.a", true, false},
	} {
		p.creating = test.creating
		p.observeApply(&cloudv1.Apply{Result: "failed", Resources: []cloudv1.ApplyResource{{Address: test.resource, State: "failed"}}})
		if done, err := p.Done(); done != test.fails || (err != nil) != test.fails {
			t.Errorf("%+v: Done = %v, %v", test, done, err)
		}
	}
}
