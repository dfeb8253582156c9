package talosim

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// FaultKind identifies a type of fault.
type FaultKind string

// Supported fault kinds.
const (
	// SlowBoot adds Fault.Delay to every boot.
	SlowBoot FaultKind = "slow-boot"
	// RefuseConfig makes ApplyConfiguration return InvalidArgument with Fault.Reason.
	RefuseConfig FaultKind = "refuse-config"
	// NetworkRefuse refuses new connections and closes established ones.
	NetworkRefuse FaultKind = "network-refuse"
	// NetworkHang accepts connections but blocks all traffic on them.
	NetworkHang FaultKind = "network-hang"
	// CrashLoop reboots the machine Timing.Crash after every boot.
	CrashLoop FaultKind = "crash-loop"
	// CorruptEtcd prevents the machine's etcd member from running.
	CorruptEtcd FaultKind = "corrupt-etcd"
	// WrongClock offsets the machine's clock by Fault.Delay. The machine reports that time is not
	// synced, and uses the skewed clock to verify and issue certificates.
	WrongClock FaultKind = "wrong-clock"
	// UnknownImage fails all image pulls: upgrades are rejected, a new kubelet or API server does
	// not start, and a bootstrap request is accepted but has no effect yet.
	UnknownImage FaultKind = "unknown-image"
	// FailUpgrade fails a Talos upgrade after it is accepted. The machine logs Fault.Reason and
	// reboots into the old version.
	FailUpgrade FaultKind = "fail-upgrade"
	// HangAPIServer prevents a starting API server from listening. Talos has no probe for that pod,
	// so the machine still reports that it is ready.
	HangAPIServer FaultKind = "hang-apiserver"
	// HangKubelet prevents a starting kubelet from reporting to the Kubernetes API. Its Node keeps its
	// old status for Timing.NodeLost, and until then the machine reports that it is ready.
	HangKubelet FaultKind = "hang-kubelet"
	// LoseKubernetesAPI cuts a machine off from the Kubernetes API. Its kubelet stops reporting, and the
	// machine goes on judging its readiness by the Node as it last saw it.
	LoseKubernetesAPI FaultKind = "lose-kubernetes-api"
	// PowerLoss power-cycles the machine the next time that it enters Fault.Stage, and then clears itself.
	PowerLoss FaultKind = "power-loss"
)

// FaultKinds lists every kind of fault.
var FaultKinds = []FaultKind{
	SlowBoot, RefuseConfig, NetworkRefuse, NetworkHang, CrashLoop, CorruptEtcd,
	WrongClock, UnknownImage, FailUpgrade, HangAPIServer, HangKubelet, LoseKubernetesAPI, PowerLoss,
}

// Fault is an injected failure. It lasts until it is cleared or the simulator restarts.
type Fault struct {
	Kind FaultKind `json:"kind"`
	// Delay is the SlowBoot delay or the WrongClock offset. In JSON it is in nanoseconds.
	Delay time.Duration `json:"delay,omitempty"`
	// Reason is the error message for RefuseConfig and FailUpgrade.
	Reason string `json:"reason,omitempty"`
	// Stage is the Talos machine stage for PowerLoss, such as "installing".
	Stage string `json:"stage,omitempty"`
}

// Inject activates a fault immediately, replacing any fault of the same kind.
func (m *Machine) Inject(f Fault) error {
	if !slices.Contains(FaultKinds, f.Kind) {
		return fmt.Errorf("unknown fault %q: must be one of %q", f.Kind, FaultKinds)
	}
	m.mu.Lock()
	m.faults[f.Kind] = f
	m.mu.Unlock()
	return m.faultsChanged()
}

// Clear removes the fault of the given kind, or all faults if kind is empty.
func (m *Machine) Clear(kind FaultKind) error {
	m.mu.Lock()
	if kind == "" {
		clear(m.faults)
	} else {
		delete(m.faults, kind)
	}
	m.mu.Unlock()
	return m.faultsChanged()
}

// Faults returns the active faults in the order of [FaultKinds].
func (m *Machine) Faults() []Fault {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.SortedFunc(maps.Values(m.faults), func(a, b Fault) int {
		return slices.Index(FaultKinds, a.Kind) - slices.Index(FaultKinds, b.Kind)
	})
}

func (m *Machine) fault(kind FaultKind) (Fault, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f, ok := m.faults[kind]
	return f, ok
}

func (m *Machine) faultsChanged() error {
	m.mu.Lock()
	link := linkUp
	if _, ok := m.faults[NetworkHang]; ok {
		link = linkHang
	}
	if _, ok := m.faults[NetworkRefuse]; ok {
		link = linkRefuse
	}
	m.link = link
	m.mu.Unlock()
	err := errors.Join(m.talosPort.setLink(link), m.kubePort.setLink(link))
	if link == linkRefuse {
		m.talosPort.closeConns()
		m.kubePort.closeConns()
	}
	m.changed()
	return err
}

// online reports whether the machine has no network fault.
func (m *Machine) online() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.link == linkUp
}

// now returns the time on the machine's clock.
func (m *Machine) now() time.Time {
	f, _ := m.fault(WrongClock)
	return time.Now().Add(f.Delay)
}
