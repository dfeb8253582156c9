package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// processes tracks the children that init started, to distinguish them from orphans.
type processes struct {
	mu  sync.Mutex
	own map[int]bool
}

// run starts a process and waits for it.
func (p *processes) run(cmd *exec.Cmd) error {
	cmd.Cancel = func() error { return cmd.Process.Signal(unix.SIGTERM) }
	// Hold the lock, or reap could mistake a child that exits quickly for an orphan.
	p.mu.Lock()
	err := cmd.Start()
	if err == nil {
		if p.own == nil {
			p.own = map[int]bool{}
		}
		p.own[cmd.Process.Pid] = true
	}
	p.mu.Unlock()
	if err != nil {
		return err
	}
	err = cmd.Wait()
	p.mu.Lock()
	delete(p.own, cmd.Process.Pid)
	p.mu.Unlock()
	return err
}

// supervise runs a command, restarting it until ctx is done. Its output goes to /var/log.
func (p *processes) supervise(ctx context.Context, name string, args ...string) {
	for again := true; again; again = pause(ctx, time.Second) {
		cmd := exec.CommandContext(ctx, name, args...)
		out, err := os.OpenFile("/var/log/"+filepath.Base(name)+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
		if err != nil {
			continue
		}
		cmd.Stdout, cmd.Stderr = out, out
		fmt.Fprintln(out, "ended:", p.run(cmd))
		out.Close()
	}
}

// shell keeps a root shell on the serial console. The host controls access to the console.
func (p *processes) shell(ctx context.Context) {
	for again := true; again; again = pause(ctx, 100*time.Millisecond) {
		tty, err := os.OpenFile(consoleDevice(), os.O_RDWR, 0)
		if err != nil {
			return
		}
		cmd := exec.CommandContext(ctx, "/bin/sh", "-l")
		cmd.Dir = "/root"
		cmd.Env = append(os.Environ(), "TERM=vt102")
		cmd.Stdin, cmd.Stdout, cmd.Stderr = tty, tty, tty
		cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
		_ = p.run(cmd)
		tty.Close()
	}
}

// consoleDevice returns the TTY behind /dev/console, which cannot be a controlling terminal itself.
func consoleDevice() string {
	active, err := os.ReadFile("/sys/class/tty/console/active")
	if fields := strings.Fields(string(active)); err == nil && len(fields) > 0 {
		return "/dev/" + fields[len(fields)-1]
	}
	return "/dev/ttyS0"
}

// reap reaps orphaned processes. Children started by run are left to their own Wait.
func (p *processes) reap(ctx context.Context) {
	for pause(ctx, 5*time.Second) {
		p.mu.Lock()
		for _, process := range userProcesses() {
			if process.parent == 1 && process.zombie && !p.own[process.pid] {
				_, _ = unix.Wait4(process.pid, nil, unix.WNOHANG, nil)
			}
		}
		p.mu.Unlock()
	}
}

// terminateAll terminates all processes, and kills those that remain after limit.
func terminateAll(ctx context.Context, limit time.Duration) {
	_ = unix.Kill(-1, unix.SIGTERM)
	_ = unix.Kill(-1, unix.SIGHUP) // Interactive shells ignore SIGTERM.
	_, _ = waitFor(ctx, limit, func() (struct{}, error) {
		for _, process := range userProcesses() {
			if !process.zombie {
				return struct{}{}, fmt.Errorf("process %d is still running", process.pid)
			}
		}
		return struct{}{}, nil
	})
	_ = unix.Kill(-1, unix.SIGKILL)
}

type process struct {
	pid, parent int
	zombie      bool
}

// userProcesses lists all processes except kernel threads and init.
func userProcesses() []process {
	const kthreadd = 2
	var list []process
	files, _ := filepath.Glob("/proc/[0-9]*/stat")
	for _, file := range files {
		stat, err := os.ReadFile(file)
		if err != nil {
			continue
		}
		// The format is "pid (name) state ppid ...", and the name may contain any character.
		_, rest, _ := strings.Cut(string(stat), "(")
		fields := strings.Fields(rest[strings.LastIndex(rest, ")")+1:])
		if len(fields) < 2 {
			continue
		}
		pid, _ := strconv.Atoi(filepath.Base(filepath.Dir(file)))
		parent, _ := strconv.Atoi(fields[1])
		if pid > kthreadd && parent != kthreadd {
			list = append(list, process{pid: pid, parent: parent, zombie: fields[0] == "Z"})
		}
	}
	return list
}

const (
	inputEventBytes = 24
	keyEvent        = 1
	powerKey        = 116
)

// watchPowerButton powers off on an ACPI power button event.
func (g *guest) watchPowerButton() {
	devices, _ := filepath.Glob("/dev/input/event*")
	for _, device := range devices {
		go func() {
			f, err := os.Open(device)
			if err != nil {
				return
			}
			defer f.Close()
			event := make([]byte, inputEventBytes)
			for {
				if _, err := f.Read(event); err != nil {
					return
				}
				if isPowerButton(event) {
					_ = unix.Kill(1, unix.SIGUSR2)
				}
			}
		}()
	}
}

// isPowerButton reports whether an input event is a power button press.
func isPowerButton(event []byte) bool {
	return binary.LittleEndian.Uint16(event[16:]) == keyEvent &&
		binary.LittleEndian.Uint16(event[18:]) == powerKey &&
		binary.LittleEndian.Uint32(event[20:]) == 1
}
