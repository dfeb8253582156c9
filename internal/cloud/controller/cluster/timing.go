package cluster

import (
	"cmp"
	"math/rand/v2"
	"time"
)

// Timing holds the intervals and timeouts of the controllers.
type Timing struct {
	// Debounce is how long a tenant must be free of changes before it is reconciled.
	Debounce time.Duration
	// Resync is the interval between drift checks.
	Resync time.Duration
	// MachineTimeout bounds one installation, change or restart of a machine. It allows for pulling
	// an installer, and for server firmware that takes ten minutes.
	MachineTimeout time.Duration
	// YieldAfter is how long a run waits for a disconnected machine while other runs are queued.
	YieldAfter time.Duration
	// Settle is the minimum time between changing a machine and moving on to the next.
	Settle time.Duration
	// SettleControlPlane is the same for changes to static pods, which kubelets poll every 20s.
	SettleControlPlane time.Duration
	// SettleKubelet is the same for changes to the kubelet or network. It should exceed the 50s for
	// which Kubernetes keeps a Node ready after its kubelet has stopped reporting.
	SettleKubelet time.Duration
	// ChangeRetry is the initial backoff after a machine has refused a change.
	ChangeRetry time.Duration
	// ProbeInterval applies to stable machines and tenants, FastProbeInterval to changing ones.
	ProbeInterval, FastProbeInterval time.Duration
	// MachineProbeTimeout bounds a probe of a machine, APIProbeTimeout one of Kubernetes and etcd.
	MachineProbeTimeout, APIProbeTimeout time.Duration
	// UnreachableAfter is how long a disconnected machine still counts as healthy.
	UnreachableAfter time.Duration
}

// WithDefaults returns t with its zero fields set to their defaults.
func (t Timing) WithDefaults() Timing {
	return Timing{
		Debounce:            cmp.Or(t.Debounce, 2*time.Second),
		Resync:              cmp.Or(t.Resync, 5*time.Minute),
		MachineTimeout:      cmp.Or(t.MachineTimeout, 20*time.Minute),
		YieldAfter:          cmp.Or(t.YieldAfter, 30*time.Second),
		Settle:              cmp.Or(t.Settle, 5*time.Second),
		SettleControlPlane:  cmp.Or(t.SettleControlPlane, 30*time.Second),
		SettleKubelet:       cmp.Or(t.SettleKubelet, time.Minute),
		ChangeRetry:         cmp.Or(t.ChangeRetry, 30*time.Second),
		ProbeInterval:       cmp.Or(t.ProbeInterval, 10*time.Second),
		FastProbeInterval:   cmp.Or(t.FastProbeInterval, time.Second),
		MachineProbeTimeout: cmp.Or(t.MachineProbeTimeout, 5*time.Second),
		APIProbeTimeout:     cmp.Or(t.APIProbeTimeout, 3*time.Second),
		UnreachableAfter:    cmp.Or(t.UnreachableAfter, time.Minute),
	}
}

// ticksPerInterval is the number of instants in each ProbeInterval at which normal probes start.
const ticksPerInterval = 10

// NextProbe returns the normal or the fast probe interval, with 20% jitter. The fast one grows with
// the time that the last probe took, so that probes do not starve a slow machine while it boots.
// The normal one is shortened to end on a tick, so that an idle server wakes once for many probes.
func (t Timing) NextProbe(fast bool, took time.Duration) time.Duration {
	if fast {
		return jitter(min(t.ProbeInterval, max(t.FastProbeInterval, 4*took)))
	}
	now := time.Now()
	return now.Add(jitter(t.ProbeInterval)).Truncate(t.ProbeInterval / ticksPerInterval).Sub(now)
}

func jitter(d time.Duration) time.Duration {
	return time.Duration(float64(d) * (0.8 + 0.4*rand.Float64()))
}
