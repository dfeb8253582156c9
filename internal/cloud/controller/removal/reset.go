package removal

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

var errResetting = errors.New("reset is in progress")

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

// wipe erases the configuration and etcd data of a control-plane machine that has left etcd. It
// returns nil once the machine can no longer rejoin.
func (r *Remover) wipe(ctx context.Context, m *cloud.Machine) error {
	if cluster.Provisioned(m) {
		return r.wipeAndHalt(ctx, m)
	}
	err := r.Access.Call(ctx, m, func(c *machineapi.Client) error {
		// If the machine has rejoined in the meantime, a graceful reset leaves etcd again or fails.
		return c.Reset(ctx, machineapi.ResetOptions{Graceful: true, Reboot: true})
	})
	rejected := errors.Is(err, machineapi.ErrUnauthorized)
	if err != nil && !rejected {
		return fmt.Errorf("reset machine: %w", err)
	}
	return awaitReset(ctx, func(ctx context.Context) (bool, error) {
		maintenance, err := r.inMaintenance(ctx, m)
		switch {
		case !rejected:
			return maintenance, nil // Errors are expected while it reboots.
		case errors.Is(err, machineapi.ErrUnauthorized):
			return true, nil // It belongs to another cluster.
		}
		return maintenance, err
	})
}

// wipeAndHalt powers m off after the reset, because a reboot would reconfigure it from user data.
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

func (r *Remover) inMaintenance(ctx context.Context, m *cloud.Machine) (bool, error) {
	c, err := r.Access.Dialer.DialMaintenance(m.Spec.ManagementAddress)
	if err != nil {
		return false, err
	}
	defer c.Close()
	s, err := c.Status(ctx)
	return s.Maintenance, err
}

// ResetStrays resets the machines of a deleted tenant that a killed run may have configured without
// recording them in the state. It returns a message for each one that is not reset yet.
func (r *Remover) ResetStrays(ctx context.Context, s *cluster.Snapshot) (blockers []string) {
	for _, m := range s.Machines {
		if err := r.resetStray(ctx, s, m); err != nil {
			blockers = append(blockers, fmt.Sprintf("%s: %v", cluster.Describe(m), err))
		}
	}
	return blockers
}

func (r *Remover) resetStray(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) error {
	if s.InState(m) || !slices.Contains(s.Record.Touched, cluster.Slot(m)) {
		return nil
	}
	if cluster.Disconnected(m) {
		return errors.New("machine is unreachable")
	}
	return r.ResetIfOwned(ctx, m)
}

// ResetIfOwned resets m if it runs its tenant's configuration. It returns nil only once m is known
// not to, so call it until it succeeds.
func (r *Remover) ResetIfOwned(ctx context.Context, m *cloud.Machine) error {
	err := r.Access.Call(ctx, m, func(c *machineapi.Client) error {
		if _, err := c.Status(ctx); err != nil {
			return err
		}
		return c.Reset(ctx, machineapi.ResetOptions{Reboot: true})
	})
	switch {
	case err == nil:
		return errResetting
	case errors.Is(err, store.ErrNotFound):
		return nil // A tenant without secrets cannot have configured a machine.
	case errors.Is(err, machineapi.ErrUnauthorized):
		return r.confirmNotOwned(ctx, m)
	}
	return fmt.Errorf("reset machine: %w", err)
}

// confirmNotOwned checks twice, because a machine that has just accepted a configuration still
// reports maintenance mode for a moment.
func (r *Remover) confirmNotOwned(ctx context.Context, m *cloud.Machine) error {
	for range 2 {
		switch maintenance, err := r.inMaintenance(ctx, m); {
		case errors.Is(err, machineapi.ErrUnauthorized):
			return nil // It belongs to another cluster.
		case err != nil:
			return err
		case !maintenance:
			return errResetting
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(2 * time.Second):
		}
	}
	return nil
}
