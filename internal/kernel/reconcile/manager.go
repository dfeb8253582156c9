package reconcile

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
)

// Manager runs controllers.
type Manager struct {
	store    Store
	log      *slog.Logger
	registry prometheus.Registerer

	mu      sync.Mutex
	started bool
	byName  map[string]*runner
	runners []*runner
	// early holds the keys passed to Wake before their controller was added.
	early map[string][]string
}

// New returns a Manager with no controllers. log and registry may be nil.
func New(s Store, log *slog.Logger, registry prometheus.Registerer) *Manager {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	return &Manager{store: s, log: log, registry: registry, byName: map[string]*runner{}, early: map[string][]string{}}
}

// Add registers a controller. It fails if c is invalid, its name is taken or Run has been called.
func (m *Manager) Add(c Controller) error {
	if err := c.defaultAndValidate(); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.started {
		return fmt.Errorf("add controller %q: the manager has already started", c.Name)
	}
	if _, ok := m.byName[c.Name]; ok {
		return fmt.Errorf("controller %q already exists", c.Name)
	}
	r := newRunner(c, m.store, m.log)
	if err := r.metrics.register(m.registry); err != nil {
		r.close()
		return fmt.Errorf("register the metrics of controller %q: %w", c.Name, err)
	}
	m.byName[c.Name] = r
	m.runners = append(m.runners, r)
	for _, key := range m.early[c.Name] {
		r.debounce.now(key)
	}
	delete(m.early, c.Name)
	return nil
}

// Wake enqueues a key without debouncing. A key that is being reconciled is reconciled again. Wake
// may be called before the controller is added, and does nothing after Run returns. An unknown
// controller name is logged.
func (m *Manager) Wake(controller, key string) {
	m.mu.Lock()
	r, ok := m.byName[controller]
	early := !ok && !m.started
	if early && !slices.Contains(m.early[controller], key) {
		m.early[controller] = append(m.early[controller], key)
	}
	m.mu.Unlock()
	switch {
	case ok:
		r.debounce.now(key)
	case !early:
		m.logUnknown(controller, key)
	}
}

func (m *Manager) logUnknown(controller string, keys ...string) {
	m.log.Error("cannot wake unknown controller", "controller", controller, "keys", keys)
}

// Close frees the queues of a manager that may never have run.
func (m *Manager) Close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, r := range m.runners {
		r.close()
	}
	return nil
}

// Run runs the controllers until ctx is done, and waits for them to stop. It returns an error if
// the store is closed first. It may be called only once.
func (m *Manager) Run(ctx context.Context) error {
	m.mu.Lock()
	if m.started {
		m.mu.Unlock()
		return errors.New("the manager has already started")
	}
	m.started = true
	runners, early := m.runners, m.early
	m.early = nil
	m.mu.Unlock()
	for name, keys := range early {
		m.logUnknown(name, keys...)
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var (
		wg    sync.WaitGroup
		once  sync.Once
		cause error
	)
	for _, r := range runners {
		r.start(ctx, &wg, func(err error) {
			once.Do(func() { cause = fmt.Errorf("controller %s: %w", r.Name, err) })
			cancel(err)
		})
	}
	<-ctx.Done()
	for _, r := range runners {
		r.close()
	}
	wg.Wait()
	for _, r := range runners {
		r.metrics.unregister(m.registry)
	}
	return cause
}
