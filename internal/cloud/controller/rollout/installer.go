package rollout

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/panics"
)

const (
	maxErrorLines   = 3
	maxErrorLineLen = 300
)

var (
	// userMessage matches what a process, as opposed to the kernel, wrote to the kernel log.
	userMessage = regexp.MustCompile(`^user: +\w+: \[[^\]]*\]: (?:\d{4}/\d\d/\d\d [\d:.]+ )?(.*)`)
	errorLine   = regexp.MustCompile(`(?i)\b(error|failed)\b`)
)

// watchers owns the goroutines that read the logs of upgrading machines. Its zero value is usable.
type watchers struct {
	once   sync.Once
	ctx    context.Context
	cancel context.CancelFunc
	group  sync.WaitGroup
}

func (w *watchers) context() context.Context {
	w.once.Do(w.init)
	return w.ctx
}

func (w *watchers) init() { w.ctx, w.cancel = context.WithCancel(context.Background()) }

// Close stops reading the logs of machines. No call of Step may be in progress.
func (u *Updater) Close() {
	u.watchers.once.Do(u.watchers.init)
	u.watchers.cancel()
	u.watchers.group.Wait()
}

// watchInstaller copies the errors in the kernel log of n into its step, until the machine reboots or
// stop is called. The installer's output goes nowhere else, and the reboot erases the log. The
// upgrade does not depend on this, so a failure is only logged.
func (u *Updater) watchInstaller(t *cloud.Tenant, n *node) (stop func()) {
	ctx, cancel := context.WithTimeout(u.watchers.context(), machineapi.UpgradeTimeout+u.Timing.MachineTimeout)
	u.watchers.group.Go(func() {
		defer cancel()
		err := panics.Catch(func() error { return u.copyInstallerErrors(ctx, t, n) })
		u.Logger.DebugContext(ctx, "stopped reading the log of an upgrade", "tenant", t.Name, "machine", n.machine.Name, "error", err)
	})
	return cancel
}

func (u *Updater) copyInstallerErrors(ctx context.Context, t *cloud.Tenant, n *node) error {
	client, err := u.Access.Client(ctx, n.machine)
	if err != nil {
		return err
	}
	defer client.Close()
	log, err := client.FollowKernelLog(ctx)
	if err != nil {
		return err
	}
	defer log.Close()
	config, err := n.desired.GenerateFor(n.machine)
	if err != nil {
		return fmt.Errorf("generate the configuration to redact: %w", err)
	}
	redactor := talos.NewRedactor(config)
	var kept []string
	for {
		lines, err := log.Next(ctx)
		if err != nil {
			return err
		}
		next := appendErrors(kept, lines, redactor.Redact)
		if slices.Equal(next, kept) {
			continue
		}
		kept = next
		err = u.updateSteps(ctx, t, func(steps *stepWriter) {
			if step := steps.Rollout.StepOf(n.machine.Name); n.needs.matches(step) && step.BootID == n.bootID {
				step.Log = strings.Join(kept, "; ")
			}
		})
		if err != nil {
			return fmt.Errorf("record the installer's errors: %w", err)
		}
	}
}

// appendErrors returns the last few distinct errors of kept and lines. It does not modify kept.
func appendErrors(kept []string, lines [][]byte, redact func(string) string) []string {
	kept = slices.Clone(kept)
	for _, raw := range lines {
		match := userMessage.FindSubmatch(raw)
		if match == nil {
			continue
		}
		// Of the messages of Talos itself, only those of tasks can say why an upgrade failed.
		message, fromTalos := strings.CutPrefix(strings.TrimSpace(string(match[1])), "[talos] ")
		if !errorLine.MatchString(message) || (fromTalos && !strings.HasPrefix(message, "task ")) {
			continue
		}
		line := fmt.Sprintf("%.*s", maxErrorLineLen, redact(message))
		if !slices.Contains(kept, line) {
			kept = append(kept, line)
		}
	}
	return kept[max(0, len(kept)-maxErrorLines):]
}

// sendKernelArgs prepares n for a change of its schematic. The installer reads GRUB's kernel arguments from
// the running configuration, while the rest of the new one may need the new extensions, and has to wait.
func (u *Updater) sendKernelArgs(ctx context.Context, n *node) error {
	if !strings.Contains(n.needs.target, withSchematic) {
		return nil
	}
	return u.configure(ctx, n, func(c *machineapi.Client, desired []byte) error {
		running, err := c.Config(ctx)
		if err != nil {
			return err
		}
		config, err := n.desired.Install.UpgradeConfig(running, n.machine.Status.TalosVersion, desired)
		if config == nil {
			return err
		}
		_, err = c.Configure(ctx, config) // A change of machine.install needs no reboot.
		return err
	})
}
