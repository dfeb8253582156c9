package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// Daemon is Ceph's name for one of the cluster's processes. A method that takes daemons applies to
// all of them if it gets none.
type Daemon string

// The first monitor, and the only manager.
const (
	Monitor Daemon = "mon.a"
	Manager Daemon = "mgr.a"
)

// OSD returns the name of an OSD. They are numbered from 0.
func OSD(id int) Daemon { return Daemon("osd." + strconv.Itoa(id)) }

func monitorOn(machine int) Daemon { return Daemon("mon." + string(rune('a'+machine))) }

func (d Daemon) program() string {
	kind, _, _ := strings.Cut(string(d), ".")
	return "ceph-" + kind
}

func (d Daemon) args(more ...string) []string {
	return append([]string{"--name", string(d), "--keyring", keyring, "--run-dir", stateDir}, more...)
}

// Daemons returns the names of all daemons.
func (c *Cluster) Daemons() (daemons []Daemon) {
	for machine := range c.options.Machines {
		daemons = append(daemons, monitorOn(machine))
	}
	daemons = append(daemons, Manager)
	for id := range c.options.OSDs {
		daemons = append(daemons, OSD(id))
	}
	return daemons
}

// DaemonsOn returns the names of the daemons on one of [Options.Machines].
func (c *Cluster) DaemonsOn(machine int) []Daemon {
	return slices.DeleteFunc(c.Daemons(), func(d Daemon) bool { return c.machineOf(d) != machine })
}

// machineOf returns an index into [Options.Machines].
func (c *Cluster) machineOf(daemon Daemon) int {
	for machine := range c.options.Machines {
		if daemon == monitorOn(machine) || daemon == OSD(machine) {
			return machine
		}
	}
	return 0
}

func (c *Cluster) orAll(daemons []Daemon) []Daemon {
	if len(daemons) == 0 {
		return c.Daemons()
	}
	return daemons
}

// Freeze suspends daemons. Their connections stay open, so their clients wait.
func (c *Cluster) Freeze(daemons ...Daemon) { c.signal(syscall.SIGSTOP, daemons) }

// Resume continues daemons after [Cluster.Freeze].
func (c *Cluster) Resume(daemons ...Daemon) { c.signal(syscall.SIGCONT, daemons) }

// Kill kills daemons and waits until they have exited. Unless the cluster is persistent, an OSD loses its data.
func (c *Cluster) Kill(daemons ...Daemon) {
	for _, p := range c.signal(syscall.SIGKILL, daemons) {
		_ = p.wait()
	}
}

// Stop ends all daemons, even frozen ones, and waits until they have exited. The directory remains.
func (c *Cluster) Stop() {
	const grace = 5 * time.Second
	overdue := time.AfterFunc(grace, func() { c.Kill() })
	defer overdue.Stop()
	c.Kill(Manager) // It has no data, and does not exit promptly on SIGTERM.
	c.Resume()
	// The monitors are last, because the others report to them as they exit.
	for _, daemon := range slices.Backward(c.Daemons()) {
		for _, p := range c.signal(syscall.SIGTERM, []Daemon{daemon}) {
			_ = p.wait()
		}
	}
}

// signal sends a signal to daemons and returns their processes, some of which may have exited already.
func (c *Cluster) signal(signal syscall.Signal, daemons []Daemon) []*process {
	c.mu.Lock()
	defer c.mu.Unlock()
	var signaled []*process
	for _, daemon := range c.orAll(daemons) {
		if p := c.processes[daemon]; p != nil {
			_ = p.cmd.Process.Signal(signal)
			signaled = append(signaled, p)
		}
	}
	return signaled
}

// Restart starts those of the daemons that are not running. It does not wait until they serve requests.
func (c *Cluster) Restart(daemons ...Daemon) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, daemon := range c.orAll(daemons) {
		if p := c.processes[daemon]; p != nil && p.running() {
			continue
		}
		if err := c.startDaemon(daemon); err != nil {
			return fmt.Errorf("start %s: %w", daemon, err)
		}
	}
	return nil
}

func (c *Cluster) startDaemon(daemon Daemon) error {
	log, err := os.OpenFile(c.path(string(daemon)+".log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return fmt.Errorf("open the log: %w", err)
	}
	defer log.Close()
	pidFile := c.path(string(daemon) + ".pid")
	machine := c.options.Machines[c.machineOf(daemon)]
	cmd := c.command(context.Background(), machine.Prefix, daemon.program(), daemon.args("--foreground")...)
	cmd.Stdout = log
	cmd.Stderr = log
	p, err := spawn(cmd, func(err error) {
		_ = os.Remove(pidFile)
		c.startFailed(errors.Join(fmt.Errorf("%s has exited; see %s", daemon, log.Name()), err))
	})
	if err != nil {
		return err
	}
	c.processes[daemon] = p
	if err := os.WriteFile(pidFile, []byte(strconv.Itoa(cmd.Process.Pid)+"\n"), 0o600); err != nil {
		return fmt.Errorf("write the PID file: %w", err)
	}
	return nil
}

// process is a child that dies with this process.
type process struct {
	cmd    *exec.Cmd
	exited chan struct{}
	err    error // valid once exited is closed
}

// spawn starts cmd. It calls onExit when the process has exited, before wait returns.
func spawn(cmd *exec.Cmd, onExit func(error)) (*process, error) {
	// In its own process group, the child outlasts a Ctrl-C until its clients have stopped.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	p := &process{cmd: cmd, exited: make(chan struct{})}
	started := make(chan error)
	go func() {
		// Pdeathsig fires when the parent thread exits, so keep the thread alive.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		started <- err
		if err != nil {
			return
		}
		p.err = cmd.Wait()
		onExit(p.err)
		close(p.exited)
	}()
	return p, <-started
}

func (p *process) wait() error {
	<-p.exited
	return p.err
}

func (p *process) running() bool {
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}
