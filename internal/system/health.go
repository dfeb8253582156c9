package system

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"freehold.dev/freehold/api/meta"
)

const (
	checkTimeout  = 5 * time.Second
	checkInterval = 30 * time.Second
)

// Checker checks the health of one server component. Check returns a short status message, or an
// error if the component is unhealthy.
type Checker struct {
	Name  string
	Check func(context.Context) (string, error)
	// Required makes readiness depend on this check.
	Required bool
	// Writes marks a check that writes to disk. It runs only on request.
	Writes bool
}

// Health runs health checks and tracks their transitions.
type Health struct {
	logger *slog.Logger
	now    func() time.Time

	mu       sync.Mutex
	checkers []Checker
	seen     map[string]meta.ComponentStatus
}

// NewHealth returns a Health with no checkers.
func NewHealth(logger *slog.Logger, now func() time.Time) *Health {
	return &Health{logger: logger, now: now, seen: map[string]meta.ComponentStatus{}}
}

// Add registers a checker.
func (h *Health) Add(p Checker) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.checkers = append(h.checkers, p)
}

// Run periodically runs the read-only checks to keep transition times accurate, until ctx is done.
func (h *Health) Run(ctx context.Context) error {
	tick := time.NewTicker(checkInterval)
	defer tick.Stop()
	for {
		h.Check(ctx, func(p Checker) bool { return !p.Writes })
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

// Check concurrently runs the checkers for which wanted returns true.
func (h *Health) Check(ctx context.Context, wanted func(Checker) bool) []meta.ComponentStatus {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	h.mu.Lock()
	var checkers []Checker
	for _, p := range h.checkers {
		if wanted(p) {
			checkers = append(checkers, p)
		}
	}
	h.mu.Unlock()
	out := make([]meta.ComponentStatus, len(checkers))
	var wg sync.WaitGroup
	for i, p := range checkers {
		wg.Go(func() {
			message, err := p.Check(ctx)
			out[i] = meta.ComponentStatus{Name: p.Name, Status: ok, Message: message}
			if err != nil {
				out[i].Status, out[i].Message = failing, err.Error()
			}
		})
	}
	wg.Wait()
	h.recordTransitions(out)
	return out
}

// recordTransitions logs status changes and sets Since on each component.
func (h *Health) recordTransitions(found []meta.ComponentStatus) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for i := range found {
		c := &found[i]
		before, known := h.seen[c.Name]
		if c.Since = before.Since; before.Status != c.Status {
			c.Since = h.now().UTC().Truncate(time.Second)
			switch {
			case c.Status == failing:
				h.logger.Error("component is unhealthy", slog.String("component", c.Name), slog.String("error", c.Message))
			case known:
				h.logger.Info("component recovered", slog.String("component", c.Name))
			}
		}
		h.seen[c.Name] = *c
	}
}
