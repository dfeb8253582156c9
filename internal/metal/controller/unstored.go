package controller

import (
	"errors"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

// storeRetryInterval is how often a status that could not be stored is tried again. It does not grow,
// because a guest may be paused until the store works.
const storeRetryInterval = 3 * time.Second

// unstored is what a VM's status would say if the store had accepted it.
type unstored struct {
	state metalv1.State
	fault *metalv1.Fault
	// startedAt tells the server that the guest has run, so that it does not discard the disk.
	startedAt *time.Time
	// cause is the store's error.
	cause error
}

// Overlay corrects r, which was read from the store, with any state, error and start time that the
// controller has observed but could not store. The result must not be stored.
func (c *Controller) Overlay(r *vm.Record) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if u, ok := c.unstored[r.Name]; ok {
		r.Status.State = u.state
		r.Status.Error = u.fault
		if u.startedAt != nil {
			r.Status.StartedAt = u.startedAt
		}
	}
}

// StoreFault returns a description of the store's failure while a VM's status cannot be stored, or nil.
func (c *Controller) StoreFault() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	var cause error
	for _, u := range c.unstored {
		cause = errors.Join(cause, u.cause)
	}
	if cause == nil {
		return nil
	}
	return errors.New(describeStoreFailure(cause))
}

func describeStoreFailure(err error) string {
	if errors.Is(err, store.ErrFull) {
		return "the host's disk has no room for its database; free space on the host"
	}
	return "the host cannot write to its database; see metald's log"
}

// rememberStatus keeps a status that the store refused with cause. If cause is nil, the store is up to
// date.
func (c *Controller) rememberStatus(id string, s vm.Status, cause error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if cause == nil {
		delete(c.unstored, id)
		return
	}
	c.unstored[id] = unstored{state: s.State, fault: s.Error, startedAt: s.StartedAt, cause: cause}
}

// explainBlocked returns the status of a step that cannot be taken because the store failed with cause.
func explainBlocked(step vm.Step, cause error) vm.Status {
	s := step.Status
	if s.Error == nil && step.Action != vm.DoNothing {
		s.Error = &metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "cannot " + step.Action.String() + ": " + describeStoreFailure(cause)}
	}
	return s
}

// needsNoCheckpoint reports whether an action only applies what the stored record r already describes,
// so that it is safe even if the new status cannot be stored. After a restart of the daemon, these
// actions bring back the guest's network services and the repair of its network.
func needsNoCheckpoint(a vm.Action, r *vm.Record) bool {
	cp := &r.Status.Checkpoint
	networkUnchanged := cp.Attached && cp.NetworkDigest == vm.NetworkDigest(r)
	return a == vm.DoPinImage || (a == vm.DoAttach && networkUnchanged)
}
