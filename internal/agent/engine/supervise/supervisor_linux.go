package supervise

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/cgroup"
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
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return &Supervisor{config: c, cgroups: cgroup.Open("freehold-agent")}, nil
}

// LimitsError returns the reason why limits cannot be enforced, or nil.
func (s *Supervisor) LimitsError() error { return s.cgroups.LimitsError() }

func (s *Supervisor) group(token string) cgroup.Group { return s.cgroups.Group("freehold-" + token) }

var tokenPattern = regexp.MustCompile(`^[A-Za-z0-9._-]{1,100}$`)

func (p *Program) validate() error {
	switch {
	case !tokenPattern.MatchString(p.Token) || p.Token[0] == '.':
		return fmt.Errorf("malformed run token %q", p.Token)
	case len(p.Argv) == 0:
		return errors.New("command is empty")
	case p.StopSignal <= 0 || p.StopTimeout <= 0:
		return errors.New("stop signal and stop timeout are required")
	}
	return nil
}

// Clean kills the processes of earlier runs and waits for them to exit. The tokens must not be in
// use.
func (s *Supervisor) Clean(ctx context.Context, tokens []string) error {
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
