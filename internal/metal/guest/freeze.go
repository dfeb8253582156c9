package guest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// maxFrozen is how long the watchdog waits before it thaws a guest whose daemon is still alive.
	maxFrozen = 45 * time.Second
	// watchdogTimeout is how long the watchdog then waits for the agent.
	watchdogTimeout = 5 * time.Minute
)

// HasAgent implements [vm.Guest].
func (g *Guests) HasAgent(ctx context.Context, d vm.GuestData) bool {
	g.Update(d)
	return g.withAgent(ctx, d, func(*machine, *agent) error { return nil }) == nil
}

// Freeze implements [vm.Guest]. It first starts a watchdog process, which thaws the guest if the
// daemon exits or hangs before Thaw.
func (g *Guests) Freeze(ctx context.Context, d vm.GuestData) error {
	g.Update(d)
	return g.withAgent(ctx, d, func(m *machine, a *agent) error {
		stop, err := startWatchdog(g.cfg.ThawCommand, g.agentSocket(d))
		if err != nil {
			return fmt.Errorf("start the thaw watchdog: %w", err)
		}
		g.replaceWatchdog(m, stop)
		return a.call("guest-fsfreeze-freeze", arguments{}, new(int))
	})
}

// Thaw implements [vm.Guest].
func (g *Guests) Thaw(ctx context.Context, d vm.GuestData) (wasFrozen bool, err error) {
	g.Update(d)
	err = g.withAgent(ctx, d, func(m *machine, a *agent) (err error) {
		wasFrozen, err = a.thaw()
		if err == nil {
			g.replaceWatchdog(m, nil)
		}
		return err
	})
	return wasFrozen, err
}

func (a *agent) thaw() (wasFrozen bool, err error) {
	var fileSystems int
	err = a.call("guest-fsfreeze-thaw", arguments{}, &fileSystems)
	if refused := new(agentError); errors.As(err, &refused) && refused.Class == "CommandNotFound" {
		return false, nil // this agent cannot freeze either
	}
	return fileSystems > 0, err
}

// replaceWatchdog stops the VM's watchdog, if any, and records how to stop the next one.
func (g *Guests) replaceWatchdog(m *machine, next func()) {
	g.mu.Lock()
	stop := m.stopWatchdog
	m.stopWatchdog = next
	g.mu.Unlock()
	if stop != nil {
		stop()
	}
}

// startWatchdog runs [ThawMain] with a pipe that the kernel closes when the daemon exits.
func startWatchdog(command []string, socket string) (stop func(), err error) {
	ctx, kill := context.WithCancel(context.Background())
	args := append(slices.Clone(command[1:]), socket)
	cmd := exec.CommandContext(ctx, command[0], args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	_, err = cmd.StdinPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		kill()
		return nil, err
	}
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		_ = cmd.Wait()
	}()
	return func() {
		kill()
		<-exited
	}, nil
}

// ThawMain is the main function of the watchdog. It thaws the guest behind an agent socket when
// standard input ends or maxFrozen has passed, and returns the exit status.
func ThawMain(args []string) int {
	if len(args) != 1 {
		_, _ = fmt.Fprintln(os.Stderr, "usage: guest-thaw SOCKET (internal command run by metald)")
		return 2
	}
	frozen, daemonExited := context.WithTimeout(context.Background(), maxFrozen)
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		daemonExited()
	}()
	<-frozen.Done()
	ctx, cancel := context.WithTimeout(context.Background(), watchdogTimeout)
	defer cancel()
	a, err := dialAgent(ctx, args[0])
	if err == nil {
		defer a.close()
		_, err = a.thaw()
	}
	if err != nil {
		_, _ = fmt.Fprintln(os.Stderr, "thaw the guest:", err)
		return 1
	}
	return 0
}
