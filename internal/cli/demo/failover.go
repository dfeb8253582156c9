package demo

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/ui"
)

const failoverTimeout = 5 * time.Minute

// failover is the state of the story in which a host dies.
type failover struct {
	*demo
	// lost is the host that loses its power.
	lost string
}

func (d *demo) failoverStory() story {
	f := &failover{demo: d}
	return story{
		summary: "A host died, and its VM continued on another with every acknowledged record.",
		sandbox: "freehold dev --hosts 3 --ceph", command: "freehold create vm web --image sandbox --memory 128Mi --storage-pool ceph --failover --wait",
		steps: []step{
			{"hosts joined", d.awaitServer},
			{"VM running", f.createVM},
			{"VM failed over", f.loseHost},
			{"host returned", f.returnHost},
		},
	}
}

func (f *failover) createVM(ctx context.Context) error {
	f.title("Create a VM with its disk in Ceph")
	if err := f.freehold(ctx, "wait", "host/h1", "host/h2", "host/h3", "storage-pool/ceph", "--for=ready"); err != nil {
		return err
	}
	err := f.freehold(ctx, "create", "vm", demoVM, "--image", "sandbox", "--memory", "128Mi", "--disk", "1Gi",
		"--storage-pool", "ceph", "--failover", "--wait")
	if err != nil {
		return err
	}
	return f.freehold(ctx, "get", "vms")
}

// loseHost powers off the VM's host under the workload, and fails if an acknowledged record is lost.
func (f *failover) loseHost(ctx context.Context) error {
	vm, err := client.VirtualMachines(f.c).Get(ctx, demoVM)
	if err != nil {
		return err
	}
	f.lost = vm.Status.Host
	f.title("Cut the power of host %s while writing records to %s", f.lost, vm.Status.PublicIPv4)
	w := &workload{url: "http://" + vm.Status.PublicIPv4.String(), now: f.Now}
	if err := f.writeRecords(ctx, w, nil); err != nil {
		return err
	}
	if err := f.switchPower(ctx, "power-off"); err != nil {
		return err
	}
	died := f.Now()
	var previous string
	err = f.writeRecords(ctx, w, func(status atlasv1.VirtualMachineStatus) {
		state := fmt.Sprintf("VM %s is %s on %s", demoVM, status.State, status.Host)
		if c := meta.FindCondition(status.Conditions, meta.ConditionReady); c != nil && c.Reason == atlasv1.ReasonFailingOver {
			state = c.Message
		}
		if state != previous {
			f.Printf("%7s  %s\n", ui.Elapsed(f.Now().Sub(died)), state)
		}
		previous = state
	})
	if err != nil {
		return err
	}
	missing, err := w.missing(ctx)
	if err != nil {
		return err
	}
	f.Printf("Workload: %d records acknowledged, %d missing; longest interruption %s; longest time failing while Ready %s\n",
		len(w.acknowledged), missing, ui.Elapsed(w.longestInterruption), ui.Elapsed(w.longestFailingWhileReady))
	if missing > 0 {
		return fmt.Errorf("the failover has lost %d acknowledged records", missing)
	}
	if err := f.freehold(ctx, "get", "vms"); err != nil {
		return err
	}
	return f.freehold(ctx, "get", "hosts")
}

// writeRecords writes until the VM has acknowledged 50 more records. Unless observe is nil, it is called with the
// VM's status before each attempt.
func (f *failover) writeRecords(ctx context.Context, w *workload, observe func(atlasv1.VirtualMachineStatus)) error {
	want := len(w.acknowledged) + 50
	return f.await(ctx, failoverTimeout, func() (string, error) {
		vm, err := client.VirtualMachines(f.c).Get(ctx, demoVM)
		if err != nil {
			return "", err
		}
		if observe != nil {
			observe(vm.Status)
		}
		ready := meta.FindCondition(vm.Status.Conditions, meta.ConditionReady)
		if err := w.write(ctx, ready != nil && ready.Status == meta.ConditionTrue); err != nil {
			return err.Error(), nil //nolint:nilerr // the failure is what the demo is waiting out
		}
		if len(w.acknowledged) < want {
			return "the VM has acknowledged too few records", nil
		}
		return "", nil
	})
}

func (f *failover) returnHost(ctx context.Context) error {
	f.title("Power host %s on; it discards its stale copy of the VM before Ceph admits it again", f.lost)
	if err := f.switchPower(ctx, "power-on"); err != nil {
		return err
	}
	err := f.await(ctx, failoverTimeout, func() (string, error) {
		host, err := client.Hosts(f.c).Get(ctx, f.lost)
		if err != nil {
			return "", err
		}
		if meta.FindCondition(host.Status.Conditions, atlasv1.ConditionFenced) != nil {
			return "host " + f.lost + " is still fenced", nil
		}
		return "", nil
	})
	if err != nil {
		return err
	}
	if err := f.freehold(ctx, "wait", "host/"+f.lost, "--for=ready"); err != nil {
		return err
	}
	return f.freehold(ctx, "get", "hosts")
}

// switchPower prints and runs a subcommand of "freehold dev" for the lost host.
func (f *failover) switchPower(ctx context.Context, command string) error {
	f.out.Println(f.out.Paint(ui.Dim, "$ freehold dev "+command+" "+f.lost+" --data $DEMO/data"))
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("locate the freehold binary: %w", err)
	}
	out, err := exec.CommandContext(ctx, self, "dev", command, f.lost, "--data", filepath.Join(f.dir, "data")).CombinedOutput()
	if err != nil {
		return fmt.Errorf("freehold dev %s: %w: %s", command, err, out)
	}
	return nil
}
