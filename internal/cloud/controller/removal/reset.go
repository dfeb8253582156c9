package removal

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

var (
	errResetting    = errors.New("reset is in progress")
	errWorkersFirst = errors.New("the workers are reset first")
)

// needsTrustd returns a predicate for the workers that remain to be reset. At every boot, a worker
// gets the certificate for its API from trustd, a service on the control-plane machines. Without a
// control plane, a worker that reboots could never be reset.
func needsTrustd(s *cluster.Snapshot) func(*cloud.Machine) bool {
	return func(m *cloud.Machine) bool {
		inMaintenance := m.Status.Connected && m.Status.Maintenance
		wiped := inMaintenance || s.Removals.Destroyable(cluster.Slot(m))
		return !cluster.IsControlPlane(m) && !cluster.Provisioned(m) && needsReset(s, m) && !wiped
	}
}

// unreachable explains the wait for a disconnected machine, which may be rebooting after its reset.
func (r *Remover) unreachable(m *cloud.Machine, entry cluster.Removal) error {
	at := m.Status.DisconnectedAt
	if entry.Committed && at.After(entry.Since.Add(-time.Second)) && time.Since(*at) < r.Timing.UnreachableAfter {
		return errResetting
	}
	return errors.New("machine is unreachable, so its reset cannot be confirmed; if it has a new DHCP lease, " +
		`run "freehold discover" or edit its spec.managementAddress; ` + cluster.ForceRemedy(m))
}

// awaitReset polls until done returns true or an error. It gives up with errResetting after a
// short time; a later reconcile checks again.
func awaitReset(ctx context.Context, done func(context.Context) (bool, error)) error {
	ctx, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()
	for {
		if ok, err := done(ctx); ok || err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return errResetting
		case <-time.After(200 * time.Millisecond):
		}
	}
}

// wipeAndHalt resets m and powers it off, because a reboot would reconfigure it from user data. It
// returns nil once m is unreachable.
func (r *Remover) wipeAndHalt(ctx context.Context, m *cloud.Machine) error {
	err := r.Access.Call(ctx, m, func(c *machineapi.Client) error { return c.Reset(ctx, machineapi.ResetOptions{Graceful: true}) })
	if err == nil {
		err = awaitReset(ctx, func(ctx context.Context) (bool, error) {
			return false, r.Access.Call(ctx, m, func(c *machineapi.Client) error {
				_, err := c.Status(ctx)
				return err
			})
		})
	}
	if errors.Is(err, machineapi.ErrUnreachable) {
		return nil
	}
	return fmt.Errorf("power off machine: %w", err)
}

// needsReset reports whether m may hold the tenant's configuration and may be contacted. A killed
// run can configure a machine without recording it in the state.
func needsReset(s *cluster.Snapshot, m *cloud.Machine) bool {
	return !cluster.Forced(m) && (s.InState(m) || slices.Contains(s.Apply.DirtySlots, cluster.Slot(m)))
}

// reset returns m to maintenance mode. It returns nil only once m has been seen there, so call it
// until it succeeds.
func (r *Remover) reset(ctx context.Context, m *cloud.Machine, graceful bool) error {
	err := r.Access.Call(ctx, m, func(c *machineapi.Client) error {
		if s, err := c.Status(ctx); err != nil || s.Stage == cloudv1.StageStopping {
			return err
		}
		return c.Reset(ctx, machineapi.ResetOptions{Graceful: graceful, Reboot: true})
	})
	switch {
	case err == nil:
		return errResetting
	case errors.Is(err, store.ErrNotFound):
		return nil // A tenant without secrets cannot have configured a machine.
	case errors.Is(err, machineapi.ErrUnauthorized):
		// Either m has been reset, or a machine of another cluster now has its address.
		if err = r.confirmMaintenance(ctx, m); err == nil || errors.Is(err, errResetting) {
			return err
		}
	}
	return fmt.Errorf("reset machine: %w; %s", err, cluster.ForceRemedy(m))
}

// confirmMaintenance returns nil if m is in maintenance mode. It checks twice, because a machine that
// has just accepted a configuration still reports maintenance mode for a moment.
func (r *Remover) confirmMaintenance(ctx context.Context, m *cloud.Machine) error {
	for _, delay := range []time.Duration{0, 2 * time.Second} {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(delay):
		}
		err := r.Access.CallMaintenance(ctx, m, func(c *machineapi.Client) error {
			if s, err := c.Status(ctx); err != nil || s.Maintenance {
				return err
			}
			return errResetting
		})
		if err != nil {
			return err
		}
	}
	return nil
}
