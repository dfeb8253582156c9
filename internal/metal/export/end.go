package export

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"freehold.dev/freehold/internal/metal/vm"
)

const (
	idleTimeout   = 10 * time.Minute
	checkInterval = time.Second
	// retryInterval is the pause after a view could not be closed. An attempt can hold the VM's lock for long.
	retryInterval = 30 * time.Second
)

// Delete ends an export, if it exists.
func (m *Manager) Delete(ctx context.Context, vmID, id string) error {
	return m.cfg.Exclusive(ctx, vmID, func(ctx context.Context) error {
		if e := m.find(vmID, id); e != nil {
			return m.end(ctx, vmID, "it was deleted", e)
		}
		return nil
	})
}

// End ends all exports of a VM, and returns once they use none of its disks. Their readers get the reason, which
// follows the word "because". The caller must hold the VM's lock.
func (m *Manager) End(ctx context.Context, vmID, reason string) error {
	return m.end(ctx, vmID, reason, m.exportsOf(vmID)...)
}

// EndPresent is like End, but spares the exports of restore points.
func (m *Manager) EndPresent(ctx context.Context, vmID, reason string) error {
	return m.end(ctx, vmID, reason, m.presentExportsOf(vmID)...)
}

// MakeWay ends the exports that conflict with an action of the VM controller, which holds the VM's lock.
func (m *Manager) MakeWay(ctx context.Context, vmID string, action vm.Action) error {
	switch action {
	case vm.DoLaunch:
		return m.EndPresent(ctx, vmID, "the virtual machine is starting")
	case vm.DoGrowDisk, vm.DoGrowLiveDisk:
		return m.EndPresent(ctx, vmID, "the boot disk is growing")
	case vm.DoAttachVolumes, vm.DoDetachVolumes:
		return m.EndPresent(ctx, vmID, "the volumes of the virtual machine are changing")
	case vm.DoRestore:
		return m.End(ctx, vmID, "the virtual machine is being restored")
	// A view ends with its process, which may be hung and must not be waited for.
	case vm.DoKill:
		endAll(m.presentExportsOf(vmID), "the virtual machine is stopping")
	case vm.DoRemoveRuntime, vm.DoRemoveDisk:
		endAll(m.exportsOf(vmID), "the virtual machine is being removed from the host")
	}
	return nil
}

func endAll(exports []*export, reason string) {
	for _, e := range exports {
		e.end(reason)
	}
}

func (m *Manager) end(ctx context.Context, vmID, reason string, exports ...*export) error {
	endAll(exports, reason)
	for _, e := range exports {
		for name, d := range e.disks {
			if err := d.acquire(ctx); err != nil {
				return fmt.Errorf("wait for export %s to close disk %s: %w", e.ID, name, err)
			}
			d.release()
		}
	}
	return m.closeUnusedView(ctx, vmID)
}

// Exclusive runs f under the VM's lock, after it has tried to close a view that is left over. Within f, Active and
// ActivePresent therefore do not depend on how far Run has come.
func (m *Manager) Exclusive(ctx context.Context, vmID string, f func(context.Context) error) error {
	return m.cfg.Exclusive(ctx, vmID, func(ctx context.Context) error {
		_ = m.closeUnusedView(ctx, vmID) // Run retries, and logs the error
		return f(ctx)
	})
}

func (m *Manager) hasUnusedView(vmID string) bool {
	return m.hasView(vmID) && !slices.ContainsFunc(m.presentExportsOf(vmID), (*export).isOpen)
}

func (m *Manager) closeUnusedView(ctx context.Context, vmID string) error {
	if !m.hasUnusedView(vmID) {
		return nil
	}
	if err := m.cfg.Hypervisor.CloseView(ctx, vmID); err != nil {
		return fmt.Errorf("close the view of an export: %w", err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.views, vmID)
	return nil
}

// Run ends the exports that are idle or endanger the host's free space, and closes unused views, until ctx is done.
func (m *Manager) Run(ctx context.Context) error {
	var workers sync.WaitGroup
	defer workers.Wait()
	var closing sync.Map // one hung process must not delay the others
	for {
		for _, vmID := range m.expire() {
			if !m.hasUnusedView(vmID) {
				continue
			}
			if _, busy := closing.LoadOrStore(vmID, true); !busy {
				workers.Go(func() {
					defer closing.Delete(vmID)
					m.cleanUp(ctx, vmID)
				})
			}
		}
		select {
		case <-time.After(checkInterval):
		case <-ctx.Done():
			m.mu.Lock()
			endAll(m.exports, "the host daemon is shutting down")
			m.mu.Unlock()
			return nil
		}
	}
}

func (m *Manager) cleanUp(ctx context.Context, vmID string) {
	err := m.cfg.Exclusive(ctx, vmID, func(ctx context.Context) error { return m.closeUnusedView(ctx, vmID) })
	if err == nil || ctx.Err() != nil {
		return
	}
	m.cfg.Logger.WarnContext(ctx, "failed to clean up after an export", "vm", vmID, "error", err, "retry_in", retryInterval)
	select {
	case <-time.After(retryInterval):
	case <-ctx.Done():
	}
}

// expire ends and forgets the exports that are due, and returns the VMs that may have a view.
func (m *Manager) expire() []string {
	free, _ := m.cfg.FreeBytes() // a file system that has failed counts as full
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.exports {
		switch {
		case free < e.minFreeBytes:
			e.end("the host's disk is nearly full; free space on the host")
		case time.Since(e.usedAt) >= idleTimeout:
			e.end("it went unused for ten minutes")
		}
	}
	m.exports = slices.DeleteFunc(m.exports, func(e *export) bool { return time.Since(e.usedAt) >= 2*idleTimeout })
	return slices.Collect(maps.Keys(m.views))
}
