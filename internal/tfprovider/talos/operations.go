package talos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/cenkalti/backoff/v5"
	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Values of apply_mode.
const (
	modeAuto                  = "auto"
	modeReboot                = "reboot"
	modeNoReboot              = "no_reboot"
	modeStaged                = "staged"
	modeStagedIfNeedingReboot = "staged_if_needing_reboot"
)

var applyModes = map[string]machineapi.ApplyConfigurationRequest_Mode{
	modeAuto:     machineapi.ApplyConfigurationRequest_AUTO,
	modeReboot:   machineapi.ApplyConfigurationRequest_REBOOT,
	modeNoReboot: machineapi.ApplyConfigurationRequest_NO_REBOOT,
	modeStaged:   machineapi.ApplyConfigurationRequest_STAGED,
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
		return classifier.classify(m.withClient(ctx, func(ctx context.Context, state machineState, c *client.Client) (err error) {
			result, err = applyOnce(ctx, c, state, config, mode)
			return err
		}))
	})
	return result, err
}

func applyOnce(ctx context.Context, c *client.Client, state machineState, config []byte, mode string) (applyResult, error) {
	request := &machineapi.ApplyConfigurationRequest{Data: config}
	used := mode
	switch {
	case state == maintenance:
		// Maintenance mode supports only these two modes, and has no workloads to disrupt.
		used = modeAuto
		if mode == modeReboot {
			used = modeReboot
		}
	case mode == modeStagedIfNeedingReboot:
		request.DryRun, request.Mode = true, machineapi.ApplyConfigurationRequest_AUTO
		resp, err := c.ApplyConfiguration(ctx, request)
		if err != nil {
			return applyResult{}, err
		}
		request.DryRun, used = false, modeAuto
		for _, message := range resp.GetMessages() {
			if message.GetMode() == machineapi.ApplyConfigurationRequest_REBOOT {
				used = modeStaged
			}
		}
	}
	request.Mode = applyModes[used]
	resp, err := c.ApplyConfiguration(ctx, request)
	if err != nil {
		return applyResult{}, err
	}
	result := applyResult{mode: mode}
	if mode == modeStagedIfNeedingReboot {
		result.mode = used
	}
	for _, message := range resp.GetMessages() {
		result.warnings = append(result.warnings, message.GetWarnings()...)
	}
	return result, nil
}

// bootstrap starts etcd on the machine, and succeeds if that was already done. It fails fast if the
// machine's configuration could not be applied.
func (m *machine) bootstrap(ctx context.Context, timeout time.Duration, failed *failedMachines) error {
	var classifier errorClassifier
	return retry(ctx, timeout, func(ctx context.Context) error {
		err := m.withClient(ctx, func(ctx context.Context, state machineState, c *client.Client) error {
			if state == maintenance {
				return errMaintenance
			}
			return c.Bootstrap(ctx, &machineapi.BootstrapRequest{})
		})
		switch {
		case status.Code(err) == codes.AlreadyExists:
			return nil
		case status.Code(err) == codes.FailedPrecondition && strings.Contains(err.Error(), "control plane"):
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
		return classifier.classify(m.withClient(ctx, func(ctx context.Context, state machineState, c *client.Client) (err error) {
			if state == maintenance {
				return errMaintenance
			}
			text, err = c.Kubeconfig(ctx)
			return err
		}))
	})
	return text, err
}

const bootIDPath = "/proc/sys/kernel/random/boot_id"

// errResetting means that the machine accepted the reset but has not finished it.
var errResetting = errors.New("the machine is still resetting")

// reset wipes the machine and waits until it is in maintenance mode (with reboot) or powered off
// (without). It does nothing to a machine in maintenance mode, and returns errForeign for a member
// of another cluster.
func (m *machine) reset(ctx context.Context, timeout time.Duration, graceful, reboot bool) error {
	var (
		classifier  errorClassifier
		requested   bool
		bootID      string
		unreachable int
	)
	return retry(ctx, timeout, func(ctx context.Context) error {
		reached := false
		err := m.withClient(ctx, func(ctx context.Context, state machineState, c *client.Client) error {
			reached = true
			if state == maintenance {
				return nil
			}
			now, err := readBootID(ctx, c)
			if err != nil {
				return err
			}
			if requested && now == bootID {
				return errResetting
			}
			// This is the first attempt, or the machine rebooted without resetting.
			requested, bootID = false, now
			if err := resetOnce(ctx, c, graceful, reboot); err != nil {
				return err
			}
			requested = true
			return errResetting
		})
		switch {
		case err == nil || errors.Is(err, errResetting) || errors.Is(err, errForeign):
			unreachable = 0
		case requested && !reboot && !reached:
			if unreachable++; unreachable >= confirmations {
				return nil
			}
		case requested:
			return err
		}
		return classifier.classify(err)
	})
}

func resetOnce(ctx context.Context, c *client.Client, graceful, reboot bool) error {
	wipe := func(label string) *machineapi.ResetPartitionSpec {
		return &machineapi.ResetPartitionSpec{Label: label, Wipe: true}
	}
	return c.ResetGeneric(ctx, &machineapi.ResetRequest{
		Graceful:               graceful,
		Reboot:                 reboot,
		SystemPartitionsToWipe: []*machineapi.ResetPartitionSpec{wipe(constants.StatePartitionLabel), wipe(constants.EphemeralPartitionLabel)},
	})
}

func readBootID(ctx context.Context, c *client.Client) (string, error) {
	r, err := c.Read(ctx, bootIDPath)
	if err != nil {
		return "", err
	}
	defer r.Close() //nolint:errcheck
	text, err := io.ReadAll(io.LimitReader(r, 128))
	if err != nil {
		return "", fmt.Errorf("read the boot id: %w", err)
	}
	return strings.TrimSpace(string(text)), nil
}
