//go:build integration

package talos_test

import (
	"encoding/json"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestOtherHardwareIsNotConfigured(t *testing.T) {
	w := reattached(t)
	machines := simulate(t, 2)
	c := cluster{Slots: []slot{controlPlane(machines[0])}}
	apply := func(hardware *talosim.Machine, patch string) (string, int) {
		c.Slots[0].HardwareIDs, c.Slots[0].Patches = []string{machines[0].State().UUID, hardware.State().MAC}, []string{patch}
		return w.tryApply(c.config(t))
	}
	// The machine is in maintenance mode in the first round, and configured in the second.
	for i, patch := range []string{"machine: {nodeLabels: {a: one}}", "machine: {nodeLabels: {a: two}}"} {
		if out, code := apply(machines[1], patch); code == 0 || !strings.Contains(out, "is not the expected machine") || applies(machines[0])[0] != i {
			t.Fatalf("with another MAC address: exit code %d, %d applies: %s", code, applies(machines[0])[0], out)
		}
		if out, code := apply(machines[0], patch); code != 0 {
			t.Fatalf("with its own MAC address: exit code %d: %s", code, out)
		}
	}
}

func TestSlowMachine(t *testing.T) {
	w := reattached(t)
	machines := simulate(t, 1)
	if err := machines[0].Inject(talosim.Fault{Kind: talosim.SlowBoot, Delay: 1500 * time.Millisecond}); err != nil {
		t.Fatal(err)
	}
	machines[0].PowerCycle()
	w.apply(cluster{Slots: []slot{controlPlane(machines[0])}}.config(t))
	wantRunning(t, machines[0])
}

func TestRejectedConfigIsRedacted(t *testing.T) {
	w := reattached(t)
	machines := simulate(t, 1)
	c := cluster{Slots: []slot{controlPlane(machines[0])}}
	w.write(c.config(t))
	w.run("apply", "-auto-approve", "-no-color", "-target=talos_machine_secrets.this")
	var secrets struct {
		TrustdInfo struct{ Token string }
	}
	if err := json.Unmarshal(w.attribute("talos_machine_secrets", "machine_secrets"), &secrets); err != nil {
		t.Fatal(err)
	}
	token := secrets.TrustdInfo.Token
	if err := machines[0].Inject(talosim.Fault{Kind: talosim.RefuseConfig, Reason: "the disk /dev/sda is too small for token " + token}); err != nil {
		t.Fatal(err)
	}
	out, code := w.tryApply(c.config(t))
	if code == 0 || !strings.Contains(out, machines[0].Address().String()+" rejected its configuration") || !strings.Contains(out, "/dev/sda is too small") {
		t.Errorf("exit code %d: %s", code, out)
	}
	if strings.Contains(out, token) {
		t.Error("a secret is in the diagnostic")
	}
	if err := machines[0].Clear(talosim.RefuseConfig); err != nil {
		t.Fatal(err)
	}
	w.apply(c.config(t))
	wantRunning(t, machines[0])
}

func TestForeignMachineIsNotModified(t *testing.T) {
	machines := simulate(t, 2)
	theirs := reattached(t)
	theirs.apply(cluster{Name: "theirs", Slots: []slot{controlPlane(machines[0])}}.config(t))
	wantRunning(t, machines[0])
	config := machines[0].Config()

	w := reattached(t)
	c := cluster{Slots: []slot{controlPlane(machines[1]), worker(0, machines[0])}}
	out, code := w.tryApply(c.config(t))
	if code == 0 || !strings.Contains(out, machines[0].Address().String()+" belongs to another cluster") || !strings.Contains(out, "reset it first") {
		t.Errorf("exit code %d: %s", code, out)
	}
	if diff := cmp.Diff(config, machines[0].Config()); diff != "" {
		t.Error("the other cluster's machine was changed")
	}

	// Take over the released machine. After it returns to the other cluster, destroy must not reset
	// it.
	theirs.run("destroy", "-auto-approve", "-no-color")
	w.apply(c.config(t))
	wantRunning(t, machines...)
	resetOutOfBand(t, machines[0], machines[1])
	theirs.apply(cluster{Name: "theirs", Slots: []slot{controlPlane(machines[0])}}.config(t))
	wantRunning(t, machines[0])
	out = w.run("destroy", "-auto-approve", "-no-color")
	if !strings.Contains(out, "belongs to another cluster now") {
		t.Errorf("missing warning: %s", out)
	}
	if s := machines[0].State(); s.Stage != "running" || s.ClusterName != "theirs" {
		t.Errorf("the other cluster's machine was reset: %+v", s)
	}
	wantReset(t, machines[1])
}

func TestDestroyUnreachableMachine(t *testing.T) {
	w := reattached(t)
	machines := simulate(t, 2)
	c := cluster{Slots: []slot{controlPlane(machines[0]), worker(0, machines[1])}, Delete: "1s"}
	w.apply(c.config(t))
	wantRunning(t, machines...)
	machines[1].PowerOff()
	c.Slots = c.Slots[:1]
	out, code := w.tryApply(c.config(t))
	if code == 0 || !strings.Contains(out, machines[1].Address().String()+" cannot be reached") || !strings.Contains(out, "tofu state rm") {
		t.Errorf("exit code %d: %s", code, out)
	}
	machines[1].PowerOn()
	wait.Until(t, "the machine is back", func() (any, bool) { return machines[1].State(), machines[1].State().Stage == "running" })
	// With a long enough timeout, the recovered machine is reset.
	c.Slots, c.Delete = append(c.Slots, worker(0, machines[1])), ""
	w.apply(c.config(t))
	c.Slots = c.Slots[:1]
	w.apply(c.config(t))
	wantReset(t, machines[1])
}

func TestResumeAfterInterrupt(t *testing.T) {
	w := reattached(t)
	machines := simulate(t, 2)
	machines[1].PowerOff()
	c := cluster{Slots: []slot{controlPlane(machines[0]), worker(0, machines[1])}, Create: "10m"}
	w.write(c.config(t))
	cmd := w.command("apply", "-auto-approve", "-no-color", "-input=false")
	apply := proctest.Start(t, cmd)
	wait.Until(t, "one machine is configured", func() (any, bool) { return machines[0].State(), machines[0].State().Applies > 0 })
	if err := apply.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	if err := apply.Wait(); err == nil {
		t.Fatal("an interrupted apply succeeded")
	}
	if text := flat(apply.Output()); !strings.Contains(text, "Interrupted at "+machines[1].Address().String()) {
		t.Errorf("output: %s", text)
	}
	machines[1].PowerOn()
	w.apply(c.config(t))
	wantRunning(t, machines...)
	w.wantNoChanges()
}
