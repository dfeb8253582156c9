package tofu

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"time"
)

// supervisorUsage is what a supervisor prints if it has no arguments.
const supervisorUsage = "tofu-run is an internal command of the server"

// Check returns an error unless the binary still runs and is a supported release.
func (b Binary) Check(ctx context.Context) error {
	if _, err := inspect(ctx, b.Path); err != nil {
		return fmt.Errorf("%w: %w; install OpenTofu %s or later at that path", ErrNoTofu, err, MinVersion)
	}
	return nil
}

// CheckSupervisor returns an error unless the command self runs [RunMain].
func CheckSupervisor(ctx context.Context, self []string) error {
	cmd := exec.CommandContext(ctx, self[0], self[1:]...)
	cmd.Env = baseEnv()
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	if strings.Contains(string(out), supervisorUsage) {
		return nil
	}
	if err == nil {
		err = errors.New("exit status 0")
	}
	if text := plainText(string(out)); text != "" {
		err = fmt.Errorf("%w: %s", err, text)
	}
	return fmt.Errorf("cannot run %q: %w; reinstall the binary, or restart the server from its new path", strings.Join(self, " "), err)
}
