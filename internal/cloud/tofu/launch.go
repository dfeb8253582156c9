package tofu

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/hashicorp/go-plugin"
)

// Start launches a supervisor for req. self is the command that calls [RunMain]. Start returns
// ErrBusy if another run is active. The run outlives both ctx and this process; see [Dir.Wait].
func (d Dir) Start(ctx context.Context, self []string, req Request) error {
	if err := os.MkdirAll(d.run(req.Run), 0o700); err != nil {
		return fmt.Errorf("create run directory: %w", err)
	}
	lock, err := d.awaitLock()
	if err != nil {
		return err
	}
	started := false
	defer func() {
		if !started {
			_ = lock.Close()
		}
	}()
	raw, err := json.Marshal(req)
	if err != nil {
		return fmt.Errorf("encode the request of run %s: %w", req.Run, err)
	}
	out, err := os.OpenFile(filepath.Join(d.run(req.Run), "stderr"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return fmt.Errorf("create the supervisor's error log: %w", err)
	}
	defer out.Close() //nolint:errcheck // the supervisor has its own descriptor
	args := append(slices.Clone(self[1:]), string(d), req.Run)
	cmd := exec.CommandContext(context.WithoutCancel(ctx), self[0], args...)
	cmd.Dir = string(d)
	if cmd.Env, err = d.environment(); err != nil {
		return err
	}
	cmd.Stdin = bytes.NewReader(raw)
	cmd.Stdout, cmd.Stderr = out, out
	cmd.ExtraFiles = []*os.File{lock}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start the supervisor of run %s: %w", req.Run, err)
	}
	started = true
	go func() {
		defer lock.Close() //nolint:errcheck // held until the outcome is final
		_ = cmd.Wait()
		if cmd.ProcessState != nil {
			d.explainExit(req, cmd.ProcessState)
		}
	}()
	return nil
}

// explainExit writes the outcome of a supervisor that exited without one, unless it was killed.
func (d Dir) explainExit(req Request, exit *os.ProcessState) {
	status, _ := exit.Sys().(syscall.WaitStatus)
	killed := slices.Contains([]syscall.Signal{syscall.SIGKILL, syscall.SIGTERM, syscall.SIGINT}, status.Signal())
	if _, err := d.Outcome(req.Run); killed || !errors.Is(err, ErrNoOutcome) {
		return
	}
	progress, _ := d.Progress(req.Run)
	f := &Failure{
		Phase: progress.Phase, Summary: fmt.Sprintf("The supervisor ended unexpectedly (%s)", exit),
		NotStarted: progress.Phase == "" || progress.Phase == PhasePreparing,
	}
	if stderr, err := os.Open(filepath.Join(d.run(req.Run), "stderr")); err == nil {
		defer stderr.Close() //nolint:errcheck // read-only
		redact := redactor{known: append(cloudSecrets(), req.Passphrase, req.Credential)}
		tail := lastBytes(stderr, 64<<10)
		f.Detail = plainText(redact.text(tail))
	}
	progress.failUnfinished()
	// If this fails, the run counts as killed.
	_ = writeJSON(d.outcome(req.Run), Outcome{Run: req.Run, Result: Failed, Error: f, Progress: progress, Finished: time.Now()})
}

// serverSecrets lists the variables that the supervisor must not inherit.
var serverSecrets = []string{
	"FREEHOLD_ADMIN_PASSWORD", "FREEHOLD_ROOT_KEY", "FREEHOLD_DATABASE_URL", "FREEHOLD_OIDC_CLIENT_SECRET", "PGPASSWORD", "PGSSLPASSWORD",
}

// environment returns the supervisor's environment, without the server's secrets. It also recreates
// the socket directory, where a killed supervisor may have left sockets.
func (d Dir) environment() ([]string, error) {
	env := slices.DeleteFunc(os.Environ(), func(v string) bool {
		name, _, _ := strings.Cut(v, "=")
		return slices.Contains(serverSecrets, name)
	})
	if err := os.RemoveAll(d.sockets()); err != nil {
		return nil, fmt.Errorf("remove stale provider sockets: %w", err)
	}
	if err := os.Mkdir(d.sockets(), 0o700); err != nil {
		return nil, fmt.Errorf("create socket directory: %w", err)
	}
	env = append(env, loggingOff...) // The built-in providers run in the supervisor.
	return append(env, plugin.EnvUnixSocketDir+"="+socketDir), nil
}

// lockTimeout is how long Start waits for the lock. It can be held briefly by [Dir.Busy], or by a
// forked child that has not called exec yet.
const lockTimeout = 2 * time.Second

// awaitLock is like lock, but retries for up to lockTimeout.
func (d Dir) awaitLock() (*os.File, error) {
	deadline := time.Now().Add(lockTimeout)
	for {
		lock, err := d.lock()
		if !errors.Is(err, ErrBusy) || !time.Now().Before(deadline) {
			return lock, err
		}
		<-time.After(pollInterval / 5)
	}
}

// pollInterval is how often an active run is polled. Polling is necessary because a blocking flock
// cannot be canceled.
const pollInterval = 50 * time.Millisecond

// Wait blocks until every process of the run has exited. If the run overshoots its deadline and
// grace period, its supervisor must have died, so Wait interrupts and then kills the remaining processes.
func (d Dir) Wait(ctx context.Context, deadline time.Time, grace time.Duration) error {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	next := deadline.Add(grace + grace/2)
	signals := []syscall.Signal{syscall.SIGINT, syscall.SIGKILL}
	for {
		busy, err := d.Busy()
		if err != nil || !busy {
			return err
		}
		if len(signals) > 0 && time.Now().After(next) {
			if err := d.signal(signals[0]); err != nil {
				return err
			}
			signals = signals[1:]
			next = time.Now().Add(grace)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
	}
}

// Interrupt asks a run to complete in-flight operations, save its state and exit. It does nothing
// if no run is active.
func (d Dir) Interrupt(run string) error {
	pids, err := d.holders()
	if err != nil {
		return err
	}
	var supervisor int
	if err := readJSON(filepath.Join(d.run(run), "supervisor.json"), &supervisor); err == nil && slices.Contains(pids, supervisor) {
		return ignoreESRCH(syscall.Kill(supervisor, syscall.SIGTERM))
	}
	return d.signal(syscall.SIGINT)
}

// signal sends s to every process that holds the lock.
func (d Dir) signal(s syscall.Signal) error {
	pids, err := d.holders()
	for _, pid := range pids {
		err = errors.Join(err, ignoreESRCH(syscall.Kill(pid, s)))
	}
	return err
}

func ignoreESRCH(err error) error {
	if errors.Is(err, syscall.ESRCH) {
		return nil
	}
	return err
}

// Pull fetches the state at the URL backend with "tofu state pull" and returns the plaintext, which
// is never written to disk. It returns ErrPassphrase if decryption fails.
func Pull(ctx context.Context, b Binary, template, backend, username, password, passphrase string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, b.Path, "state", "pull")
	cmd.Dir = template
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGINT) }
	cmd.WaitDelay = 5 * time.Second
	cmd.Env = environment{CLIConfig: rcFile(template), Backend: backend, Username: username, Password: password, Passphrase: passphrase}.list()
	out, err := cmd.Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		text := string(exit.Stderr)
		if wrongPassphrase(text) {
			return nil, fmt.Errorf("%w: restore root.key and the database from the same backup", ErrPassphrase)
		}
		err = fmt.Errorf("%w: %s", err, redactor{known: []string{passphrase, password}}.text(plainText(text)))
	}
	if err != nil {
		return nil, fmt.Errorf("tofu state pull: %w", err)
	}
	return out, nil
}
