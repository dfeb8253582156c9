package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// The names of the systemd services.
const (
	serverService = "freehold"
	hostService   = "metald"
)

// exec runs a program and returns its standard output, even if it fails. An error includes its standard error.
func (in *installer) exec(ctx context.Context, stdin, program string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, in.timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Stdin = strings.NewReader(stdin)
	cmd.WaitDelay = time.Second
	out, err := cmd.Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && len(exit.Stderr) > 0 {
		err = errors.New(strings.TrimPrefix(strings.TrimSpace(string(exit.Stderr)), "error: "))
	}
	if err != nil {
		err = fmt.Errorf("%s %s: %w", program, args[0], cmp.Or(ctx.Err(), err))
	}
	return strings.TrimSpace(string(out)), err
}

func (in *installer) systemctl(ctx context.Context, args ...string) error {
	_, err := in.exec(ctx, "", "systemctl", args...)
	return err
}

func (in *installer) serviceProperty(ctx context.Context, service, property string) (string, error) {
	return in.exec(ctx, "", "systemctl", "show", "--value", "--property", property, service)
}

// requireService returns an error unless systemd can start the service.
func (in *installer) requireService(ctx context.Context, service string) error {
	state, err := in.serviceProperty(ctx, service, "LoadState")
	switch {
	case err != nil:
		return fmt.Errorf("this command needs systemd; without it, run 'freehold server', 'metald join' and 'metald serve' yourself: %w", err)
	case state == "not-found":
		return fmt.Errorf("the service %s is missing; install the package %[1]s", service)
	case state != "loaded":
		return fmt.Errorf("the service %s is %s; see 'systemctl status %[1]s'", service, state)
	}
	return nil
}

// startService writes settings to the service's file, and enables it. It restarts a running service only if the
// file has changed, in this run or an interrupted one, or if restart is set.
func (in *installer) startService(ctx context.Context, service, file string, settings map[string]any, restart bool) error {
	// The marker exists from before the file changes until after the restart.
	marker := filepath.Join(in.runDir, "freehold-init.restart-"+service)
	err := editFile(file, func(text string) (string, error) {
		updated, err := withSettings(text, settings)
		if err != nil || updated == text {
			return text, err
		}
		return updated, os.WriteFile(marker, nil, 0o600)
	})
	if err != nil {
		return fmt.Errorf("edit %s: %w", file, err)
	}
	_, err = os.Stat(marker)
	changed := !errors.Is(err, os.ErrNotExist)
	state, err := in.serviceProperty(ctx, service, "ActiveState")
	if err != nil {
		return err
	}
	// Unlike "start", this does not wait out the delay after a failure.
	if changed || restart || state != "active" {
		if err := in.systemctl(ctx, "restart", service); err != nil {
			return err
		}
	}
	if changed {
		if err := os.Remove(marker); err != nil {
			return fmt.Errorf("record the restart of %s: %w", service, err)
		}
	}
	return in.systemctl(ctx, "enable", service)
}

// waitFor polls ready until it returns nil. It fails with the service's log as soon as the service exits.
func (in *installer) waitFor(ctx context.Context, service string, ready func(context.Context) error) error {
	const pollInterval, noteInterval = 500 * time.Millisecond, 15 * time.Second
	deadline := time.After(in.timeout)
	notes := time.Tick(noteInterval)
	for {
		// A service that hangs still accepts connections.
		attempt, cancelAttempt := context.WithTimeout(ctx, min(in.timeout, noteInterval))
		cause := ready(attempt)
		cancelAttempt()
		if cause == nil {
			return nil
		}
		state, err := in.serviceProperty(ctx, service, "ActiveState")
		if err != nil {
			return err
		}
		if state != "active" {
			log, _ := in.exec(ctx, "", "journalctl", "--unit", service, "--lines", "8", "--output", "cat")
			return fmt.Errorf("the service %s has exited; 'journalctl -u %[1]s' ends with:\n%s", service, log)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-deadline:
			return fmt.Errorf("the service %s is not ready after %s (--timeout): %w", service, in.timeout, cause)
		case <-notes:
			in.report("wait", service, "%v", cause)
		case <-time.After(pollInterval):
		}
	}
}
