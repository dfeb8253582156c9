package supervise

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/cgroup"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// Supervisor starts programs.
type Supervisor struct {
	config  Config
	cgroups *cgroup.Root
}

// New returns a Supervisor. Unavailable cgroups are not an error; see LimitsError.
func New(c Config) (*Supervisor, error) {
	if len(c.Command) == 0 {
		return nil, errors.New("the supervisor's command is not configured")
	}
	if c.Dir == "" {
		return nil, errors.New("the supervisor's directory is not configured")
	}
	var err error
	if c.Dir, err = fspath.Abs(c.Dir); err != nil {
		return nil, fmt.Errorf("resolve the directory of runs: %w", err)
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return &Supervisor{config: c, cgroups: cgroup.Open("freehold-agent")}, nil
}

// LimitsError returns the reason why limits cannot be enforced, or nil.
func (s *Supervisor) LimitsError() error { return s.cgroups.LimitsError() }

func (s *Supervisor) group(token string) cgroup.Group { return s.cgroups.Group("freehold-" + token) }

func (s *Supervisor) dir(token string) string { return filepath.Join(s.config.Dir, token) }

var tokenPattern = regexp.MustCompile(`^[A-Za-z0-9_-][A-Za-z0-9._-]{0,99}$`)

func (p *Program) validate() error {
	switch {
	case !tokenPattern.MatchString(p.Token):
		return fmt.Errorf("malformed run token %q", p.Token)
	case len(p.Argv) == 0:
		return errors.New("command is empty")
	case p.StopSignal <= 0 || p.StopTimeout <= 0:
		return errors.New("stop signal and stop timeout are required")
	}
	return nil
}

// Tokens returns the tokens of the runs in dir that have not been released or cleaned.
func Tokens(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list runs: %w", err)
	}
	var tokens []string
	for _, e := range entries {
		if e.IsDir() && tokenPattern.MatchString(e.Name()) {
			tokens = append(tokens, e.Name())
		}
	}
	return tokens, nil
}

// Running reports whether a run in dir still has processes. It does not attach to the run.
func Running(ctx context.Context, dir, token string) bool {
	c, err := dial(ctx, filepath.Join(dir, token))
	if err != nil {
		return false
	}
	defer func() { _ = c.Close() }()
	e, err := c.greet(ctx, command{}, shimGrace)
	return err == nil && e.State.Exit == nil
}

// StopAll drains all runs, kills those that remain when ctx is done, and returns how many were
// running. The next agent still learns which runs had completed. No agent may be attached.
func (s *Supervisor) StopAll(ctx context.Context) (stopped int, err error) {
	tokens, err := Tokens(s.config.Dir)
	if err != nil {
		return 0, err
	}
	var wg sync.WaitGroup
	var count atomic.Int64
	for _, token := range tokens {
		wg.Go(func() {
			p, err := s.Adopt(ctx, token, Observer{Output: func(string, string) {}})
			if err != nil {
				return
			}
			defer p.Detach()
			if p.Stop(ctx) == nil && p.Exit().Stopped {
				count.Add(1)
				p.Release()
			}
		})
	}
	wg.Wait()
	return int(count.Load()), s.killNow(ctx, tokens...)
}

// Clean kills the processes of earlier runs, waits for them to exit and deletes their directories.
// The tokens must not be in use.
func (s *Supervisor) Clean(ctx context.Context, tokens []string) error {
	err := s.kill(ctx, tokens)
	for _, token := range tokens {
		if err == nil && tokenPattern.MatchString(token) {
			err = os.RemoveAll(s.dir(token))
		}
	}
	return err
}

// killNow is like kill, but ignores the cancellation of ctx and waits for up to killGrace instead.
func (s *Supervisor) killNow(ctx context.Context, tokens ...string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), killGrace)
	defer cancel()
	return s.kill(ctx, tokens)
}

// kill kills the processes of runs, including their shims, and waits for them to exit.
func (s *Supervisor) kill(ctx context.Context, tokens []string) error {
	if len(tokens) == 0 {
		return nil
	}
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	// Require two empty scans, because a process may fork during a scan.
	for emptyScans := 0; emptyScans < 2; {
		found := s.survivors(tokens)
		emptyScans++
		for _, pid := range found {
			emptyScans = 0
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			if len(found) == 0 {
				continue
			}
			return fmt.Errorf("processes %v of an earlier run did not exit: %w", found, ctx.Err())
		}
	}
	for _, token := range tokens {
		_ = s.group(token).Remove()
	}
	return nil
}

func (s *Supervisor) survivors(tokens []string) []int {
	var members []int
	for _, token := range tokens {
		members = append(members, s.group(token).PIDs()...)
	}
	found := findProcesses(tokens, members)
	for _, pid := range found {
		found = append(found, descendants(pid)...)
	}
	return found
}
