package talos

import (
	"context"
	"errors"
	"time"

	"github.com/cenkalti/backoff/v7"

	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// Values of apply_mode.
const (
	modeAuto                  = "auto"
	modeReboot                = "reboot"
	modeNoReboot              = "no_reboot"
	modeStaged                = "staged"
	modeStagedIfNeedingReboot = "staged_if_needing_reboot"
)

var applyModes = map[string]machineapi.ApplyMode{
	modeAuto:     machineapi.ApplyAuto,
	modeReboot:   machineapi.ApplyReboot,
	modeNoReboot: machineapi.ApplyNoReboot,
	modeStaged:   machineapi.ApplyStaged,
}

type applyResult struct {
	// mode is the value for resolved_apply_mode.
	mode     string
	warnings []string
}

// apply sends a configuration to a cluster member or a machine in maintenance mode, waiting for it
// to boot if necessary.
func (m *machine) apply(ctx context.Context, timeout time.Duration, config []byte, mode string) (result applyResult, err error) {
	var classifier errorClassifier
	err = retry(ctx, timeout, func(ctx context.Context) error {
		return classifier.classify(m.target.Do(ctx, func(ctx context.Context, c *machineapi.Client) (err error) {
			result, err = applyOnce(ctx, c, config, mode)
			return err
		}))
	})
	return result, err
}

func applyOnce(ctx context.Context, c *machineapi.Client, config []byte, mode string) (applyResult, error) {
	resolved, err := resolveMode(ctx, c, config, mode)
	if err != nil {
		return applyResult{}, err
	}
	apiMode := applyModes[resolved]
	if !c.Secured() && resolved != modeReboot {
		// Maintenance mode supports only auto and reboot, and has no workloads to disrupt.
		apiMode = machineapi.ApplyAuto
	}
	applied, err := c.Apply(ctx, config, apiMode)
	if err != nil {
		return applyResult{}, err
	}
	return applyResult{mode: resolved, warnings: applied.Warnings}, nil
}

// resolveMode turns staged_if_needing_reboot into staged or auto, and returns other modes unchanged.
func resolveMode(ctx context.Context, c *machineapi.Client, config []byte, mode string) (string, error) {
	if mode != modeStagedIfNeedingReboot {
		return mode, nil
	}
	if !c.Secured() {
		return modeAuto, nil
	}
	preview, err := c.ApplyDryRun(ctx, config, machineapi.ApplyAuto)
	if err != nil {
		return "", err
	}
	if preview.Reboots {
		return modeStaged, nil
	}
	return modeAuto, nil
}

// bootstrap starts etcd on the machine, and succeeds if that was already done. It fails fast if the
// machine's configuration could not be applied.
func (m *machine) bootstrap(ctx context.Context, timeout time.Duration, failed *failedMachines) error {
	var classifier errorClassifier
	return retry(ctx, timeout, func(ctx context.Context) error {
		err := m.target.Do(ctx, func(ctx context.Context, c *machineapi.Client) error {
			if !c.Secured() {
				return errMaintenance
			}
			_, err := c.Bootstrap(ctx)
			return err
		})
		switch {
		case machineapi.IsNotControlPlane(err):
			return backoff.Permanent(err)
		case errors.Is(err, errMaintenance) && failed.has(m):
			return classifier.classify(errUnconfigured)
		}
		return classifier.classify(err)
	})
}

// kubeconfig fetches an admin kubeconfig.
func (m *machine) kubeconfig(ctx context.Context, timeout time.Duration) (text []byte, err error) {
	var classifier errorClassifier
	err = retry(ctx, timeout, func(ctx context.Context) error {
		return classifier.classify(m.target.Do(ctx, func(ctx context.Context, c *machineapi.Client) (err error) {
			if !c.Secured() {
				return errMaintenance
			}
			text, err = c.Kubeconfig(ctx)
			return err
		}))
	})
	return text, err
}

// errResetting means that the machine accepted the reset but has not finished it.
var errResetting = errors.New("the machine is still resetting")

// reset wipes the machine and waits until it is in maintenance mode (with reboot) or powered off
// (without). It does nothing to a machine in maintenance mode, and returns machineapi.ErrForeign
// for a member of another cluster.
func (m *machine) reset(ctx context.Context, timeout time.Duration, graceful, reboot bool) error {
	var (
		classifier  errorClassifier
		requested   bool
		bootID      string
		unreachable int
	)
	return retry(ctx, timeout, func(ctx context.Context) error {
		reached := false
		err := m.target.Do(ctx, func(ctx context.Context, c *machineapi.Client) error {
			reached = true
			if !c.Secured() {
				return nil
			}
			currentBootID, err := c.BootID(ctx)
			if err != nil {
				return err
			}
			if requested && currentBootID == bootID {
				return errResetting
			}
			// This is the first attempt, or the machine rebooted without resetting.
			requested = false
			bootID = currentBootID
			if err := c.Reset(ctx, machineapi.ResetOptions{Graceful: graceful, Reboot: reboot}); err != nil {
				return err
			}
			requested = true
			return errResetting
		})
		switch {
		case err == nil || errors.Is(err, errResetting) || errors.Is(err, machineapi.ErrForeign):
			unreachable = 0
		case requested && !reboot && !reached:
			// A machine that stays unreachable after accepting the reset has powered off.
			unreachable++
			if unreachable >= confirmations {
				return nil
			}
		case requested:
			return err // Errors are expected during the reset, so never classify them as permanent.
		}
		return classifier.classify(err)
	})
}
