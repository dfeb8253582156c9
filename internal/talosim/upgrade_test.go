package talosim_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/wait"
)

const nextInstaller = "ghcr.io/siderolabs/installer:v1.12.7"

func upgrade(t *testing.T, c *client.Client, in *machineapi.UpgradeRequest) string {
	t.Helper()
	r, err := c.MachineClient.Upgrade(timeoutCtx(t), in)
	if err != nil {
		t.Fatal(err)
	}
	return r.Messages[0].ActorId
}

func waitBoots(t *testing.T, m *talosim.Machine, n int) {
	t.Helper()
	wait.NoError(t, fmt.Sprintf("boot %d", n), func() error {
		if b := m.State().Boots; b < n {
			return fmt.Errorf("%d boots", b)
		}
		return nil
	})
}

func TestUpgrade(t *testing.T) {
	for _, test := range []struct {
		name   string
		staged bool
		boots  int
		events string
	}{
		{"immediate", false, 1, "upgrade START, UPGRADING, REBOOTING, upgrade STOP"},
		{"staged", true, 2, "stageUpgrade START, UPGRADING, REBOOTING, stageUpgrade STOP"},
	} {
		t.Run(test.name, func(t *testing.T) {
			m, _, c, _ := singleNodeCluster(t)
			before := m.State()
			seen := eventsOf(t, c, func() string {
				return upgrade(t, c, &machineapi.UpgradeRequest{Image: nextInstaller, Stage: test.staged})
			})
			if seen != test.events {
				t.Errorf("upgrade events: %s, want %s", seen, test.events)
			}
			waitBoots(t, m, before.Boots+test.boots)
			waitStage(t, c, runtime.MachineStageRunning, true)
			after := m.State()
			if after.TalosVersion != "v1.12.7" || after.EtcdMember != before.EtcdMember || after.BootID == before.BootID || after.Boots != before.Boots+test.boots {
				t.Errorf("before %+v\nafter %+v", before, after)
			}
			v, err := c.Version(timeoutCtx(t))
			if err != nil || v.Messages[0].Version.Tag != "v1.12.7" {
				t.Errorf("version %v, %v", v, err)
			}
		})
	}
}

func TestUpgradeValidation(t *testing.T) {
	sim := newSim(t, "")
	machines := addMachines(t, sim, 2)
	te := createCluster(t, machines, 1)
	cp, worker := te.dial(t, machines[0].Address()), te.dial(t, machines[1].Address())
	refused := func(c *client.Client, image, reason string) {
		t.Helper()
		if _, err := c.MachineClient.Upgrade(timeoutCtx(t), &machineapi.UpgradeRequest{Image: image}); err == nil || !strings.Contains(err.Error(), reason) {
			t.Errorf("upgrade to %s: %v, want %q", image, err, reason)
		}
	}
	refused(worker, "ghcr.io/siderolabs/installer", "not found")
	refused(worker, "ghcr.io/siderolabs/installer:v9.0.0", "not found")
	refused(worker, "ghcr.io/siderolabs/kubelet:v1.35.0", "/bin/installer")
	machines[1].Inject(talosim.Fault{Kind: talosim.UnknownImage})
	refused(worker, nextInstaller, "not found")
	machines[0].Inject(talosim.Fault{Kind: talosim.CorruptEtcd})
	wait.NoError(t, "etcd fails", func() error {
		if machines[0].State().Ready {
			return errors.New("still ready")
		}
		return nil
	})
	refused(cp, nextInstaller, "error validating etcd for upgrade")
	for _, m := range machines {
		if st := m.State(); st.TalosVersion != "v1.12.6" || st.Stage != "running" {
			t.Errorf("after refused upgrades: %+v", st)
		}
	}
}

func TestFailedUpgradeKeepsOldVersion(t *testing.T) {
	m, _, c, _ := singleNodeCluster(t)
	before := m.State()
	m.Inject(talosim.Fault{Kind: talosim.FailUpgrade, Reason: "no space left on device"})
	seen := eventsOf(t, c, func() string { return upgrade(t, c, &machineapi.UpgradeRequest{Image: nextInstaller}) })
	if seen != "upgrade START, UPGRADING, upgrade NOOP, REBOOTING" {
		t.Errorf("events of the failed upgrade: %s", seen)
	}
	waitBoots(t, m, before.Boots+1)
	waitStage(t, c, runtime.MachineStageRunning, true)
	if after := m.State(); after.TalosVersion != before.TalosVersion || after.BootID == before.BootID || after.EtcdMember != before.EtcdMember {
		t.Errorf("before %+v\nafter %+v", before, after)
	}
}

func TestKubernetesUpgrade(t *testing.T) {
	m, te, c, _ := singleNodeCluster(t)
	kc, err := c.Kubeconfig(timeoutCtx(t))
	if err != nil {
		t.Fatal(err)
	}
	cs := coreClient(t, kc)
	running := func(want string) error {
		n, err := cs.Nodes().Get(timeoutCtx(t), m.State().Hostname, metav1.GetOptions{})
		if err != nil {
			return err
		}
		v, err := serverVersion(cs)
		if err != nil {
			return err
		}
		p, err := cs.Pods("kube-system").Get(timeoutCtx(t), "kube-apiserver-"+m.State().Hostname, metav1.GetOptions{})
		if err != nil {
			return err
		}
		image := p.Spec.Containers[0].Image
		if n.Status.NodeInfo.KubeletVersion != want || v.GitVersion != want || !strings.HasSuffix(image, ":"+want) {
			return fmt.Errorf("kubelet %s, API server %s, pod image %s", n.Status.NodeInfo.KubeletVersion, v.GitVersion, image)
		}
		return nil
	}
	wait.NoError(t, "v1.35.0", func() error { return running("v1.35.0") })
	boot := m.State().BootID
	te.input.KubernetesVersion = "1.35.1"
	next := te.config(t, machine.TypeControlPlane)

	m.Inject(talosim.Fault{Kind: talosim.UnknownImage})
	if _, err := apply(t, c, next, machineapi.ApplyConfigurationRequest_AUTO); err != nil {
		t.Fatal(err)
	}
	waitStage(t, c, runtime.MachineStageRunning, false)
	if s, err := c.ServiceInfo(timeoutCtx(t), "kubelet"); err != nil || s[0].Service.State != "Preparing" {
		t.Errorf("kubelet without an image: %v, %v", s, err)
	}
	m.Clear(talosim.UnknownImage)
	waitStage(t, c, runtime.MachineStageRunning, true)
	wait.NoError(t, "v1.35.1", func() error { return running("v1.35.1") })
	if m.State().BootID != boot {
		t.Error("Kubernetes upgrade rebooted the machine")
	}
}
