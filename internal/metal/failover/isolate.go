package failover

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// maxUnattended is two of the server's polls. While the server reaches the host, it starts no failover.
	maxUnattended = 10 * time.Second
	checkInterval = 3 * time.Second
	// maxSilences is how many requests in a row the monitors of a pool may leave unanswered. One can be due to an
	// election. Two take about as long as the server waits before it fences a host.
	maxSilences = 2
)

// poolChecks has the outcome of earlier requests to the monitors, by pool.
type poolChecks struct {
	// silences counts the unanswered requests in a row.
	silences map[string]int
	// failures counts the failed requests. It selects the VM whose key is used next, so that one revoked key cannot
	// keep all VMs isolated.
	failures map[string]int
}

// Run disconnects the guests that may have been taken over, until ctx is done. They stay disconnected until Ceph
// confirms that the host is not fenced, because the server also contacts a host that is. When Run returns, the host
// stops saving changes to TPMs.
func (m *Manager) Run(ctx context.Context) error {
	defer m.tpm.close()
	checks := poolChecks{silences: map[string]int{}, failures: map[string]int{}}
	for ctx.Err() == nil {
		if len(m.Network.IsolatedSlots()) > 0 || m.Unattended() >= maxUnattended {
			err := m.updateIsolation(ctx, checks)
			if err != nil && ctx.Err() == nil {
				m.Logger.WarnContext(ctx, "failed to check for VMs that may have been taken over; retrying", "error", err)
			}
		} else {
			clear(checks.silences)
		}
		select {
		case <-ctx.Done():
		case <-time.After(checkInterval):
		}
	}
	return nil
}

// updateIsolation isolates and reconnects VMs.
func (m *Manager) updateIsolation(ctx context.Context, checks poolChecks) error {
	records, err := vm.LoadAll(ctx, m.Store)
	if err != nil {
		return fmt.Errorf("list VMs: %w", err)
	}
	records = slices.DeleteFunc(records, func(r *vm.Record) bool { return r.Spec.StoragePool == "" })
	errs := []error{m.releaseOtherSlots(ctx, records)}
	records = slices.DeleteFunc(records, func(r *vm.Record) bool { return r.Spec.Discarded })
	access := m.checkPools(ctx, records, checks.failures)
	for pool, err := range access {
		checks.silences[pool]++
		if !errors.Is(err, ceph.ErrUnavailable) {
			delete(checks.silences, pool)
		}
		if err != nil {
			checks.failures[pool]++
		}
	}
	for _, r := range records {
		fault := access[r.Spec.StoragePool]
		fenced := errors.Is(fault, ceph.ErrBlocked) || errors.Is(fault, ceph.ErrDenied)
		cutOff := fenced || checks.silences[r.Spec.StoragePool] >= maxSilences
		wasIsolated := slices.Contains(m.Network.IsolatedSlots(), r.Spec.Slot)
		isolated := wasIsolated
		if fault == nil || !r.Spec.Network.Failover {
			isolated = false
		} else if cutOff && m.Unattended() >= maxUnattended {
			isolated = true
		}
		if isolated != wasIsolated {
			m.Logger.WarnContext(ctx, "changing the isolation of a VM that can fail over", "vm", r.Name, "isolated", isolated, "error", fault)
		}
		errs = append(errs, m.Network.SetIsolated(ctx, r.Spec.Slot, isolated))
	}
	return errors.Join(errs...)
}

// releaseOtherSlots ends the isolation of the slots that none of the records has. A VM can be isolated after its
// teardown has removed its network, and the next VM in its slot would inherit that.
func (m *Manager) releaseOtherSlots(ctx context.Context, records []*vm.Record) error {
	var errs []error
	for _, slot := range m.Network.IsolatedSlots() {
		if !slices.ContainsFunc(records, func(r *vm.Record) bool { return r.Spec.Slot == slot }) {
			errs = append(errs, m.Network.SetIsolated(ctx, slot, false))
		}
	}
	return errors.Join(errs...)
}

// checkPools returns the result of [Pool.CheckAccess] for each pool with a VM that can fail over. A fence applies to
// the whole host, so one request for each pool is enough.
func (m *Manager) checkPools(ctx context.Context, records []*vm.Record, failures map[string]int) map[string]error {
	disks := map[string][]vm.SharedDisk{}
	for _, r := range records {
		if r.Spec.Network.Failover && r.Status.Checkpoint.HasDisk {
			disk, _ := vm.SharedBootDisk(r)
			disks[disk.Pool] = append(disks[disk.Pool], disk)
		}
	}
	access := map[string]error{}
	var mu sync.Mutex
	var checks sync.WaitGroup
	for pool, inPool := range disks {
		checks.Go(func() {
			err := m.Pool.CheckAccess(ctx, inPool[failures[pool]%len(inPool)])
			mu.Lock()
			defer mu.Unlock()
			access[pool] = err
		})
	}
	checks.Wait()
	return access
}
