package demo

import (
	"bufio"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"
)

// sandbox is a "freehold dev" child process.
type sandbox struct {
	terminate context.CancelFunc
	dir       string
	readyLine chan string
	done      chan struct{} // closed on exit
	err       error         // valid once done is closed
}

const (
	readyTimeout = 90 * time.Second
	stopTimeout  = 30 * time.Second
)

// startSandbox starts "freehold dev" with extra flags and all of its files in dir.
func startSandbox(ctx context.Context, dir string, flags []string, getenv func(string) string) (*sandbox, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, fmt.Errorf("locate the freehold binary: %w", err)
	}
	log, err := os.OpenFile(filepath.Join(dir, "server.log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return nil, fmt.Errorf("create the server log: %w", err)
	}
	temporary := filepath.Join(dir, "tmp")
	if err := os.Mkdir(temporary, 0o700); err != nil {
		return nil, fmt.Errorf("create the sandbox's temporary directory: %w", err)
	}
	s := &sandbox{dir: dir, readyLine: make(chan string, 1), done: make(chan struct{})}
	// The child must outlive an interrupted step, so only stop terminates it.
	ctx, s.terminate = context.WithCancel(context.WithoutCancel(ctx))
	cmd := exec.CommandContext(ctx, self, "dev", "--data", filepath.Join(dir, "data"),
		"--listen", "127.0.0.1:0", "--nats-listen", "127.0.0.1:0", "--log-level", "info")
	cmd.Args = append(cmd.Args, flags...)
	cmd.Stderr = log
	cmd.Env = append(sandboxEnv(getenv), "TMPDIR="+temporary)
	cmd.SysProcAttr = childAttributes()
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = stopTimeout
	go func() {
		defer close(s.done)
		s.err = errors.Join(s.run(cmd), log.Close())
	}()
	return s, nil
}

// run starts the child and waits for it. It locks the OS thread because Pdeathsig fires when the
// parent thread exits.
func (s *sandbox) run(cmd *exec.Cmd) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return fmt.Errorf("create output pipe: %w", err)
	}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start process: %w", err)
	}
	for in := bufio.NewScanner(stdout); in.Scan(); {
		if strings.HasPrefix(in.Text(), "freehold ready") { // printed once
			s.readyLine <- in.Text()
		}
	}
	return cmd.Wait()
}

func sandboxEnv(getenv func(string) string) []string {
	var env []string
	for _, pair := range os.Environ() {
		name, _, _ := strings.Cut(pair, "=")
		if value := getenv(name); value != "" && name != "FREEHOLD_ADMIN_PASSWORD" {
			env = append(env, name+"="+value)
		}
	}
	return append(env, "XDG_CONFIG_HOME="+getenv("XDG_CONFIG_HOME"), "FREEHOLD_ADMIN_PASSWORD="+rand.Text())
}

// ready waits for the server's ready line and returns it.
func (s *sandbox) ready(ctx context.Context) (string, error) {
	select {
	case line := <-s.readyLine:
		return line, nil
	case <-ctx.Done():
		return "", context.Cause(ctx)
	case <-time.After(readyTimeout):
		return "", fmt.Errorf("freehold dev is not ready after %s", readyTimeout)
	}
}

func (s *sandbox) exitError() error {
	if s.err == nil {
		return errors.New("freehold dev exited unexpectedly")
	}
	return fmt.Errorf("freehold dev exited unexpectedly: %w", s.err)
}

// stop terminates the child, by force if necessary, and then any processes that it left behind.
func (s *sandbox) stop() error {
	s.terminate()
	<-s.done
	err := killOrphans(s.dir)
	if s.err != nil && !errors.Is(s.err, context.Canceled) {
		return errors.Join(fmt.Errorf("stop freehold dev: %w", s.err), err)
	}
	return err
}

// killOrphans kills the processes that still use dir, such as OpenTofu runs.
func killOrphans(dir string) error {
	deadline := time.Now().Add(10 * time.Second)
	for {
		pids := processesIn(dir)
		if len(pids) == 0 {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("processes %v are still using %s", pids, dir)
		}
		for _, pid := range pids {
			if p, err := os.FindProcess(pid); err == nil {
				_ = p.Kill()
			}
		}
		<-time.After(50 * time.Millisecond)
	}
}

// tail returns the last n lines of the child's log.
func (s *sandbox) tail(n int) []string {
	data, err := os.ReadFile(filepath.Join(s.dir, "server.log"))
	if err != nil {
		return nil
	}
	lines := strings.Split(strings.TrimRight(string(data), "\n"), "\n")
	return lines[max(0, len(lines)-n):]
}
