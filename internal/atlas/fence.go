package atlas

import (
	"fmt"
	"net/netip"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// Fence records that a host is, or is about to be, cut off from shared storage. It is named after the host and outlives
// it, because only the machine's return shows that its processes are dead. The API shows it as the host's condition
// [atlasv1.ConditionFenced].
type Fence = store.Resource[struct{}, FenceStatus]

// FenceStatus is the content of a [Fence].
type FenceStatus struct {
	// HostUID distinguishes the host from a later one of the same name. It is empty if the host had been removed.
	HostUID string `json:"hostUID,omitempty"`
	// Addresses has the host's addresses by storage pool. They are stored before Ceph is told to block them.
	Addresses map[string][]netip.Addr `json:"addresses,omitempty"`
	// StaleVMs and StaleVolumes have the IDs of the host's copies that it must discard when it returns. A VM is added
	// once Ceph has confirmed that the host cannot write to its disks.
	StaleVMs     []string `json:"staleVMs,omitempty"`
	StaleVolumes []string `json:"staleVolumes,omitempty"`
	// InterruptedCopies lists the StaleVolumes that the host was copying between pools. They are the only volumes that
	// are discarded from its local disk, because a shared pool is known to have the same data.
	InterruptedCopies []string `json:"interruptedCopies,omitempty"`
	// Lifting is set once the host has discarded them. From then on, Ceph may admit the host at any time.
	Lifting bool `json:"lifting,omitempty"`
}

// Fences is the stored kind of [Fence].
var Fences = store.Type[struct{}, FenceStatus]{Kind: store.Kind{Name: "hostfence"}}

// ReasonHostReturning is the reason why a host is not Ready if it responds, but has yet to discard its stale VMs.
const ReasonHostReturning = "Returning"

// MarkReturning sets the Ready condition of a host that responds, but has yet to discard its stale VMs.
func MarkReturning(s *atlasv1.HostStatus) {
	message := "the host was fenced; waiting for it to discard its stale VMs"
	if AwaitsFenceCheck(s) {
		message = "the fence of another host may apply to this one; see the condition Fenced"
	}
	SetCondition(&s.Readiness, meta.ConditionReady, false, ReasonHostReturning, message)
}

// ReasonFenceChecking is the reason of [atlasv1.ConditionFenced] while a new host may be a machine that was fenced under an
// earlier registration.
const ReasonFenceChecking = "Checking"

// RequireFenceCheck keeps a host that is about to be created from becoming Ready until the failover controller has
// compared it with the stored fences, if there are any.
func RequireFenceCheck(r store.Reader, s *atlasv1.HostStatus) error {
	fences, _, err := Fences.List(r, store.Query{})
	if err != nil {
		return fmt.Errorf("list fences: %w", err)
	}
	if len(fences) > 0 {
		SetCondition(&s.Readiness, atlasv1.ConditionFenced, false, ReasonFenceChecking, "checking whether this machine was fenced before it joined")
	}
	return nil
}

// AwaitsFenceCheck reports whether the check that [RequireFenceCheck] requires is still pending.
func AwaitsFenceCheck(s *atlasv1.HostStatus) bool {
	c := meta.FindCondition(s.Conditions, atlasv1.ConditionFenced)
	return c != nil && c.Reason == ReasonFenceChecking
}

// ReasonFenceLifting is the reason of [atlasv1.ConditionFenced] once the host has discarded its stale VMs.
const ReasonFenceLifting = "Lifting"

// MayHaveStaleVMs reports whether the VMs that host reports must be ignored, because it is or may be fenced.
func MayHaveStaleVMs(host *Host) bool {
	c := meta.FindCondition(host.Status.Conditions, atlasv1.ConditionFenced)
	return c != nil && c.Reason != ReasonFenceLifting
}

// IsFencedOff reports whether Ceph has confirmed the fence of host, and the host has yet to discard its stale copies.
func IsFencedOff(host *Host) bool {
	return MayHaveStaleVMs(host) && IsTrue(host.Status.Readiness, atlasv1.ConditionFenced)
}

// IsStaleCopy reports whether the named host has been fenced off from the disks of the VM with the given [MetalID]. Its
// copy will never run again.
func IsStaleCopy(r store.Reader, host, id string) (bool, error) {
	fence, err := Lookup(r, Fences, host)
	if err != nil {
		return false, fmt.Errorf("get the fence of host %s: %w", host, err)
	}
	return fence != nil && slices.Contains(fence.Status.StaleVMs, id), nil
}

// AwaitsRecovery reports whether vm is failing over, and no host has a current copy of it.
func AwaitsRecovery(vm *VM) bool { return vm.Status.Failover != nil && vm.Status.Failover.Pending }

// FailoverVolumes returns the shared volumes that the host of vm may have attached to it, sorted by name. If vm awaits
// recovery, they are those that its failover has recorded.
func FailoverVolumes(r store.Reader, vm *VM) (list []*Volume, _ error) {
	names := Union(VolumeNames(&vm.Spec), vm.Status.Volumes)
	held, err := FindVolumes(r, ByVM, vm.Name) // the status of a volume can lag behind that of its VM
	if err != nil {
		return nil, err
	}
	for _, v := range held {
		names = Union(names, []string{v.Name})
	}
	if AwaitsRecovery(vm) {
		names = vm.Status.Failover.Volumes
	}
	found, err := LookupVolumes(r, names)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		v := found[name]
		if v == nil || v.Status.ID == "" {
			continue
		}
		if VolumeInTransit(v) {
			continue // it is recovered alone, and the VM boots once it has arrived
		}
		local, err := TakesHostSpace(r, v)
		if err != nil {
			return nil, err
		}
		_, onSameHost := Reserved(vm, v.Status.Host)
		contested := len(v.Status.StrayCopies) > 0 && !slices.Contains(vm.Status.Volumes, name)
		heldBack := contested || DataPool(v) != v.Spec.StoragePool // a failover must not attach it either
		mayBeAttaching := onSameHost && v.Status.VirtualMachine == "" && !heldBack
		belongs := AwaitsRecovery(vm) || v.Status.VirtualMachine == vm.Name || mayBeAttaching
		if belongs && !local {
			list = append(list, v)
		}
	}
	return list, nil
}

// HandOverVolumes assigns the volumes of a VM that awaits recovery to its host. If the VM is deleted before it is
// recovered, that host takes them over alone.
func HandOverVolumes(tx store.Tx, vm *VM) error {
	volumes, err := FailoverVolumes(tx, vm)
	if err != nil {
		return err
	}
	for _, v := range volumes {
		v.Status.Host = vm.Status.Host
		v.Status.VirtualMachine = vm.Name // so that no other VM is recovered with it
		v.Status.State = atlasv1.VolumeAttaching
		v.Status.Recovering = true
		if err := SaveVolume(tx, v); err != nil {
			return fmt.Errorf("store volume %s: %w", v.Name, err)
		}
	}
	return nil
}

// RecoveredWith returns the VM that awaits recovery with the named volume, or nil.
func RecoveredWith(r store.Reader, volume string) (*VM, error) {
	vms, err := FindVMs(r, byVolume, volume)
	if err != nil {
		return nil, fmt.Errorf("find the VM of volume %s: %w", volume, err)
	}
	for _, vm := range vms {
		if AwaitsRecovery(vm) && slices.Contains(vm.Status.Failover.Volumes, volume) {
			return vm, nil
		}
	}
	return nil, nil
}

// DescribeRecovery returns the Ready message of a VM that awaits recovery.
func DescribeRecovery(vm *VM) string {
	return fmt.Sprintf("host %s was lost and is fenced; waiting for host %s to recover the VM", vm.Status.Failover.From, vm.Status.Host)
}
