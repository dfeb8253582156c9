package system

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/panics"
)

const (
	checkTimeout  = 5 * time.Second
	checkInterval = 30 * time.Second
)

// Checker checks the health of one server component. Check returns a short status message, or an
// error if the component is unhealthy. It is never called concurrently, but may be called back to
// back, so it must be cheap or limit its own rate.
type Checker struct {
	Name  string
	Check func(context.Context) (string, error)
	// Required makes readiness depend on this check.
	Required bool
}

// Health runs health checks and tracks their transitions. It is a [prometheus.Collector].
type Health struct {
	logger *slog.Logger
	now    func() time.Time

	mu         sync.Mutex
	components []*component
}

// component is guarded by Health.mu.
type component struct {
	Checker
	status meta.ComponentStatus
	// done is set while the check is running, and is closed when it returns or times out.
	done chan struct{}
}

// NewHealth returns a Health with no checkers.
func NewHealth(logger *slog.Logger, now func() time.Time) *Health {
	return &Health{logger: logger, now: now}
}

// Add registers a checker.
func (h *Health) Add(p Checker) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.components = append(h.components, &component{Checker: p})
}

// Run periodically runs the checks, so that changes are logged, until ctx is done.
func (h *Health) Run(ctx context.Context) error {
	tick := time.NewTicker(checkInterval)
	defer tick.Stop()
	for {
		_, _ = h.Check(ctx, all) // fails only if ctx is done
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

// Latest returns the last result of each check, without running any. The status of a check that has
// no result yet is empty.
func (h *Health) Latest() []meta.ComponentStatus {
	h.mu.Lock()
	defer h.mu.Unlock()
	out := make([]meta.ComponentStatus, len(h.components))
	for i, c := range h.components {
		out[i] = c.status
		out[i].Name = c.Name
	}
	return out
}

func all(Checker) bool { return true }

// Check concurrently runs the checkers for which wanted returns true. Concurrent callers share one
// run of each. Canceling ctx ends only the wait, so it cannot affect the results.
func (h *Health) Check(ctx context.Context, wanted func(Checker) bool) ([]meta.ComponentStatus, error) {
	h.mu.Lock()
	selected := slices.DeleteFunc(slices.Clone(h.components), func(c *component) bool { return !wanted(c.Checker) })
	var running []chan struct{}
	for _, c := range selected {
		if c.done == nil {
			c.done = make(chan struct{})
			go h.run(c, c.done)
		}
		running = append(running, c.done)
	}
	h.mu.Unlock()
	for _, done := range running {
		select {
		case <-done:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	out := make([]meta.ComponentStatus, len(selected))
	for i, c := range selected {
		out[i] = c.status
	}
	return out, nil
}

// run runs one check. A check that hangs fails at the timeout, and is not started again until it
// has returned.
func (h *Health) run(c *component, done chan struct{}) {
	ctx, cancel := context.WithTimeout(context.Background(), checkTimeout)
	defer cancel()
	finish := sync.OnceFunc(func() { close(done) })
	stop := context.AfterFunc(ctx, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		if c.done == done {
			h.record(c, "", fmt.Errorf("the check timed out after %s", checkTimeout))
			finish()
		}
	})
	defer stop()
	var message string
	err := panics.Catch(func() (err error) {
		message, err = c.Check(ctx)
		return err
	})
	h.mu.Lock()
	defer h.mu.Unlock()
	h.record(c, message, err)
	c.done = nil
	finish()
}

// record stores a result, and logs it if the status has changed.
func (h *Health) record(c *component, message string, err error) {
	before := c.status
	c.status = meta.ComponentStatus{Name: c.Name, Status: ok, Message: message, Since: before.Since}
	if err != nil {
		c.status.Status = failing
		c.status.Message = err.Error()
	}
	if before.Status == c.status.Status {
		return
	}
	c.status.Since = h.now().UTC().Truncate(time.Second)
	if err != nil {
		h.logger.Error("component is unhealthy", slog.String("component", c.Name), slog.String("error", c.status.Message))
	} else if before.Status != "" {
		h.logger.Info("component recovered", slog.String("component", c.Name))
	}
}

// ServeHTTP runs every check, and responds with a JSON array of [meta.ComponentStatus].
func (h *Health) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if components, err := h.Check(r.Context(), all); err == nil {
		_ = json.NewEncoder(w).Encode(components) // fails only if the client has disconnected
	}
}

var healthyDesc = prometheus.NewDesc("freehold_component_healthy",
	"Whether a component of /api/v1/status is healthy (1) or failing (0).", []string{"component"}, nil)

// Describe implements [prometheus.Collector].
func (h *Health) Describe(descs chan<- *prometheus.Desc) { descs <- healthyDesc }

// Collect implements [prometheus.Collector]. It runs every check.
func (h *Health) Collect(metrics chan<- prometheus.Metric) {
	components, _ := h.Check(context.Background(), all) // fails only if the context is done
	for _, c := range components {
		value := 0.0
		if c.Status == ok {
			value = 1
		}
		metrics <- prometheus.MustNewConstMetric(healthyDesc, prometheus.GaugeValue, value, c.Name)
	}
}
