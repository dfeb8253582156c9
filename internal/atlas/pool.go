package atlas

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

// Reasons for which a storage pool is not Ready, and guests probably cannot use its disks either.
const (
	ReasonPoolFull        = "Full"
	ReasonPoolUnreachable = "Unreachable"
	ReasonPoolNotServing  = "OSDsUnavailable"
)

// Pool is what disks need to know about their storage pool.
type Pool struct {
	Name    string
	Missing bool
	// Shared is set if the pool's disks are not on hosts.
	Shared bool
	// Selector is nil if the pool has all hosts.
	Selector labels.Selector
	// Unready is why no disk can be created in the pool, or "".
	Unready string
	// Outage is set if the cause is in the cluster, rather than in the server's settings.
	Outage bool
	// Full is set if the pool lacks nothing but space.
	Full   bool
	Faults []atlasv1.HostFault
}

// PoolName returns the storage pool that a field of a spec stands for.
func PoolName(name string) string { return cmp.Or(name, atlasv1.DefaultStoragePool) }

// LookupPool describes the named storage pool, which may be missing from an outdated database.
func LookupPool(r store.Reader, name string) (Pool, error) {
	name = PoolName(name)
	if name == atlasv1.DefaultStoragePool {
		return Pool{Name: name}, nil
	}
	stored, err := Lookup(r, StoragePools, name)
	if err != nil {
		return Pool{}, fmt.Errorf("get storage pool %s: %w", name, err)
	}
	if stored == nil {
		return Pool{Name: name, Missing: true, Unready: fmt.Sprintf("storage pool %s does not exist; create it", name)}, nil
	}
	return DescribePool(stored)
}

// DescribePool is like [LookupPool] for a pool that has been read.
func DescribePool(stored *StoragePool) (p Pool, err error) {
	p = Pool{Name: stored.Name, Shared: stored.Spec.Driver == atlasv1.DriverCeph, Faults: stored.Status.HostFaults}
	if p.Selector, err = labels.Parse(stored.Spec.HostSelector); err != nil {
		return p, fmt.Errorf("parse the selector of storage pool %s: %w", p.Name, err)
	}
	ready := ReadyCondition(stored.Status.Readiness)
	if p.Shared && ready.Status != meta.ConditionTrue {
		p.Unready = fmt.Sprintf("storage pool %s is not ready: %s", p.Name, ready.Message)
		p.Outage = slices.Contains([]string{ReasonPoolFull, ReasonPoolUnreachable, ReasonPoolNotServing}, ready.Reason)
		p.Full = ready.Reason == ReasonPoolFull
	}
	return p, nil
}

// Unusable returns why the pool's disks cannot be brought to another host or erased now, or "".
func (p Pool) Unusable() string {
	if p.Full {
		return ""
	}
	return p.Unready
}

// Obstacle returns why a host with the given name and labels cannot have disks of the pool, or "".
func (p Pool) Obstacle(host string, hostLabels labels.Set) string {
	if p.Selector != nil && !p.Selector.Matches(hostLabels) {
		return "not in storage pool " + p.Name
	}
	if i := slices.IndexFunc(p.Faults, func(f atlasv1.HostFault) bool { return f.Host == host }); i >= 0 {
		return fmt.Sprintf("cannot use storage pool %s: %s", p.Name, p.Faults[i].Message)
	}
	return ""
}

// OnHosts returns the pool's name in the VM host API, which is empty unless the pool is shared.
func (p Pool) OnHosts() string {
	if p.Shared {
		return p.Name
	}
	return ""
}

// Erase starts or continues to erase a namespace of a shared storage pool, and does not block. It returns what
// that is waiting for, or "" once the namespace is gone. The request is not stored: the caller must keep its own
// record, and call again until then.
type Erase func(pool, namespace string) (waitingFor string)

// KeptInCeph describes a shared disk that the server forgets without erasing it.
func KeptInCeph(pool, namespace string) string {
	return fmt.Sprintf("its data stays in the namespace %s of storage pool %s", namespace, pool)
}

// KeyPatience is how long giving a host a key, or taking one away, may take before that is reported as a problem.
const KeyPatience = 30 * time.Second

// AwaitsKey reports whether fault may only mean that the host has not received its key yet. That holds while the Ready
// reason is still copyingReason and the object has been idle for less than [KeyPatience].
func AwaitsKey(fault *metalv1.Fault, r meta.Readiness, copyingReason string, idle time.Duration) bool {
	return fault.Code == metalv1.CodeUnavailable && ReadyCondition(r).Reason == copyingReason && idle < KeyPatience
}
