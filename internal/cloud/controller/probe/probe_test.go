package probe

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/memnet"
)

func next(m *cloud.Machine, out outcome, now time.Time) cloudv1.MachineStatus {
	return nextStatus(m, out, now, time.Minute)
}

func TestDisconnectGracePeriod(t *testing.T) {
	m := clustertest.Machine(1, "w", cloudv1.RoleWorker, 'r')
	gone := outcome{err: &machineapi.Error{Address: "10.0.0.1:50000", Op: "observe", Reason: machineapi.ErrUnreachable, Message: "timed out"}}
	want := m.Status
	want.Connected, want.LastError, want.DisconnectedAt = false, "timed out", &clustertest.Now

	m.Status = next(m, gone, clustertest.Now)
	if diff := cmp.Diff(want, m.Status); diff != "" {
		t.Fatalf("immediately (-want +got):\n%s", diff)
	}
	m.Status = next(m, gone, clustertest.Now.Add(59*time.Second))
	if diff := cmp.Diff(want, m.Status); diff != "" {
		t.Fatalf("after 59 s (-want +got):\n%s", diff)
	}
	m.Status = next(m, gone, clustertest.Now.Add(time.Minute))
	want.Ready = false
	if diff := cmp.Diff(want, m.Status); diff != "" {
		t.Fatalf("after a minute (-want +got):\n%s", diff)
	}
	m.Status = next(m, outcome{observed: &machineapi.Observation{Stage: cloudv1.StageReady, Ready: true}}, clustertest.Now.Add(time.Hour))
	if !m.Status.Connected || !m.Status.Ready || m.Status.DisconnectedAt != nil || m.Status.LastError != "" {
		t.Errorf("status after reconnecting = %+v", m.Status)
	}
}

func TestOwnedStageIsPreserved(t *testing.T) {
	observed := outcome{observed: &machineapi.Observation{Stage: cloudv1.StageReady, Ready: true, BootID: "new"}}
	for _, out := range []outcome{observed, {err: errNoCredentials}, {err: errors.New("gone")}} {
		for _, stage := range []cloudv1.Stage{cloudv1.StageRemoving, cloudv1.StageUpdating} {
			m := clustertest.Machine(1, "w", cloudv1.RoleWorker, 'r')
			m.Status.Stage, m.Status.Ready, m.Status.LastError = stage, false, "etcd has no quorum"
			got := next(m, out, clustertest.Now.Add(time.Hour))
			if got.Stage != stage || got.Ready || got.LastError != "etcd has no quorum" {
				t.Errorf("%s: stage %q, ready %v, last error %q", stage, got.Stage, got.Ready, got.LastError)
			}
			if out.observed != nil && got.BootID != "new" {
				t.Errorf("%s: the boot ID was not updated", stage)
			}
		}
	}
	m := clustertest.Machine(1, "w", cloudv1.RoleWorker, 'x')
	delete(m.Labels, cloudv1.LabelTenant)
	if got := next(m, observed, clustertest.Now); got.Stage != cloudv1.StageReady {
		t.Errorf("a released machine stays %q", got.Stage)
	}
}

func TestNoCredentialsMeansConfiguring(t *testing.T) {
	m := clustertest.Machine(1, "w", cloudv1.RoleWorker, 'i')
	got := next(m, outcome{err: errNoCredentials}, clustertest.Now)
	if got.Stage != cloudv1.StageConfiguring || got.Maintenance || !got.Connected || got.LastError != "" {
		t.Errorf("%+v", got)
	}
}

func TestUnmetConditionsAfterGracePeriod(t *testing.T) {
	m := clustertest.Machine(1, "w", cloudv1.RoleWorker, 'c')
	out := outcome{observed: &machineapi.Observation{Stage: cloudv1.StageConfiguring, Unmet: []string{"services: kubelet not healthy"}}}
	out.unreadySince = clustertest.Now
	if got := next(m, out, clustertest.Now.Add(59*time.Second)).LastError; got != "" {
		t.Errorf("too early: %q", got)
	}
	if got := next(m, out, clustertest.Now.Add(time.Minute)).LastError; got != "not ready: services: kubelet not healthy" {
		t.Errorf("got %q", got)
	}
}

func TestProbeInterval(t *testing.T) {
	timing := cluster.Timing{}.WithDefaults()
	for state, fast := range map[rune]bool{'m': true, 'i': true, 'c': true, 'r': false, 'u': true} {
		m := clustertest.Machine(1, "w", cloudv1.RoleWorker, state)
		m.Status.DisconnectedAt = nil
		if got := interval(timing, m, clustertest.Now, clustertest.Now.Add(time.Minute), 0); (got < 2*time.Second) != fast {
			t.Errorf("%c: %v, fast %v", state, got, fast)
		}
		if got := interval(timing, m, clustertest.Now, clustertest.Now.Add(time.Hour), 0); got < 7*time.Second || got > 13*time.Second {
			t.Errorf("%c: interval after an idle hour = %v", state, got)
		}
		if got := interval(timing, m, clustertest.Now, clustertest.Now, 5*time.Second); got < 7*time.Second || got > 13*time.Second {
			t.Errorf("%c: interval after a slow probe = %v", state, got)
		}
	}
	m := clustertest.Machine(1, "w", cloudv1.RoleWorker, 's')
	if got := interval(timing, m, time.Time{}, clustertest.Now, 0); got > time.Second {
		t.Errorf("interval = %v, want at most the remaining grace period of 1s", got)
	}
}

func TestDeletedMachineEndsSession(t *testing.T) {
	p := &Prober{Store: testkit.Store(t, cloud.Kinds()...)}
	m := clustertest.Machine(1, "w", cloudv1.RoleWorker, 'r')
	client, err := machineapi.Dialer(new(memnet.Network).Dial).DialMaintenance(m.Spec.ManagementAddress)
	if err != nil {
		t.Fatal(err)
	}
	watch, cancel := context.WithCancel(t.Context())
	p.session(m).conn = &connection{client: client, cancel: cancel}
	if result, err := p.Reconcile(t.Context(), m.Name); err != nil || result.After != 0 {
		t.Errorf("Reconcile = %+v, %v; want no requeue", result, err)
	}
	if _, ok := p.sessions.Load(m.Name); ok || watch.Err() == nil {
		t.Error("the session outlived its machine")
	}
}
