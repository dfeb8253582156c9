package talosim_test

import (
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"

	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/talosim/kubeapi"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestNetworkedMachinesFormOneCluster(t *testing.T) {
	addrs, err := talosim.FreeAddresses(4)
	if err != nil {
		t.Fatal(err)
	}
	te := newTenant(t, "prod", addrs[0])
	timing := talosim.Fast
	timing.NodeReady = 50 * time.Millisecond // also the interval of the exchanges
	start := func(dir string) *talosim.Sim {
		sim, err := talosim.New(talosim.Options{Dir: dir, Networked: true, Timing: timing, Logger: slog.New(slog.NewTextHandler(t.Output(), nil))})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { sim.Close() })
		return sim
	}
	var sims []*talosim.Sim
	var dirs []string
	for i, typ := range []machine.Type{machine.TypeControlPlane, machine.TypeControlPlane, machine.TypeControlPlane, machine.TypeWorker} {
		dirs = append(dirs, t.TempDir())
		sims = append(sims, start(dirs[i]))
		if _, err := sims[i].Add(talosim.MachineSpec{Address: addrs[i], Hostname: fmt.Sprint("vm-", i), UserData: string(te.config(t, typ))}); err != nil {
			t.Fatal(err)
		}
	}
	// await waits until machine i has the given number of etcd voters and ready Nodes.
	await := func(i, voters int, nodes ...string) {
		t.Helper()
		m := sims[i].Machine(addrs[i])
		wait.Until(t, fmt.Sprintf("machine %d to have %d voters and the Nodes %s", i, voters, nodes), func() (any, bool) {
			var ready []string
			if kube := m.Kubernetes(); kube != nil {
				for _, o := range kube.List(kubeapi.Nodes, "") {
					if kubeapi.Condition(o, "Ready") == "True" {
						ready = append(ready, o.GetName())
					}
				}
			}
			return []any{m.EtcdVoters(), ready}, len(m.EtcdVoters()) == voters && slices.Equal(ready, nodes)
		})
	}
	first := te.dial(t, addrs[0])
	wait.NoError(t, "bootstrap", func() error { return first.Bootstrap(timeoutCtx(t), bootstrapRequest()) })
	for i, addr := range addrs {
		waitStage(t, te.dial(t, addr), runtime.MachineStageRunning, true)
		await(i, 3, "vm-0", "vm-1", "vm-2", "vm-3")
	}

	t.Log("another member takes over from the first, which catches up when it returns")
	sims[0].Close()
	await(3, 3, "vm-1", "vm-2", "vm-3")
	meanwhile := func(i int) (kubeapi.Object, bool) {
		return sims[i].Machine(addrs[i]).Kubernetes().Get(kubeapi.Namespaces, "", "meanwhile")
	}
	wait.Until(t, "a write to be replicated", func() (kubeapi.Object, bool) {
		// It is repeated because it can lose against a concurrent one.
		if _, ok := meanwhile(1); !ok {
			sims[1].Machine(addrs[1]).Kubernetes().Put(kubeapi.Namespaces, kubeapi.NewObject(kubeapi.Namespaces, "", "meanwhile"))
		}
		return meanwhile(2)
	})
	sims[0] = start(dirs[0])
	await(0, 3, "vm-0", "vm-1", "vm-2", "vm-3")
	wait.Until(t, "the first member to catch up", func() (kubeapi.Object, bool) { return meanwhile(0) })

	t.Log("a member that leaves is not brought back by the others' lists")
	third := te.dial(t, addrs[2])
	wait.NoError(t, "leave", func() error { return third.EtcdLeaveCluster(timeoutCtx(t), &machineapi.EtcdLeaveClusterRequest{}) })
	for i := range addrs {
		await(i, 2, "vm-0", "vm-1", "vm-2", "vm-3")
	}
}
