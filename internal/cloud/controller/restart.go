package controller

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// RestartName is the restart controller's name.
const RestartName = "restart"

// RestartConfig configures the restart controller. Store and Credentials are required.
type RestartConfig struct {
	Store       store.Store
	Credentials *Credentials
	Logger      *slog.Logger
	// Interval between looks at a machine that restarts. Default 2 s.
	Interval time.Duration
	// Insist is how long a machine that was told to reboot may run on before it is told again. Default 2 min.
	Insist time.Duration
	// Patience is how long a machine may take to be ready again, or be silent before it was told, until its restart is given
	// up. Default 10 min.
	Patience time.Duration
	// Queue is how long a restart may wait for its turn. Default 1 h.
	Queue time.Duration
}

// Restart carries out the restarts that were asked for. A restart ends one boot, whose id is on record before the machine
// is told, over a connection that cannot reach another boot: so it is not done twice, wherever the plane is killed.
type Restart struct {
	cfg RestartConfig

	mu sync.Mutex
	// told is when this process told a machine, by name, to reboot. One that another process told is told again: that
	// changes nothing in a boot which ends.
	told map[string]time.Time
}

// NewRestart answers a restart controller.
func NewRestart(cfg RestartConfig) *Restart {
	def(&cfg.Interval, 2*time.Second)
	def(&cfg.Insist, 2*time.Minute)
	def(&cfg.Patience, 10*time.Minute)
	def(&cfg.Queue, time.Hour)
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	return &Restart{cfg: cfg, told: map[string]time.Time{}}
}

// Controller is the restart controller, with machines as its keys.
func (c *Restart) Controller() reconcile.Controller {
	return reconcile.Controller{
		Name: RestartName, Sources: []reconcile.Source{{Query: store.Query{Kind: cloud.Machines.Kind.Name}}},
		Reconciler: c, Workers: 16, BackoffMin: time.Second, BackoffMax: 30 * time.Second,
	}
}

// Reconcile does the next step of a machine's restart, if it has one to do.
func (c *Restart) Reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	var m *cloud.Machine
	err := c.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		m, err = cloud.Machines.Get(r, name)
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, err
	}
	if !m.Spec.Restart.Pending() || !cloud.Assigned(m) || m.Deleting() && !m.Spec.Restart.Begun() {
		c.tell(name, time.Time{})
		return reconcile.Result{}, nil
	}
	next, err := c.step(ctx, m)
	if ctx.Err() != nil {
		return reconcile.Result{}, ctx.Err()
	}
	if err != nil {
		next.Message = plain(err)
	}
	if why := c.gaveUp(m, next); why != "" {
		next.FailedAt, next.Message = second(time.Now()), why
		c.tell(name, time.Time{})
		c.cfg.Logger.Warn("a restart is given up", "machine", name, "tenant", m.Labels[cloud.LabelTenant], "cause", why)
	}
	return reconcile.Result{After: c.cfg.Interval}, c.record(ctx, m, next)
}

// step looks at the machine and does what is due. It answers the restart as it then is.
func (c *Restart) step(ctx context.Context, m *cloud.Machine) (cloud.Restart, error) {
	r := *m.Spec.Restart
	r.Message = ""
	client, err := c.cfg.Credentials.boot(ctx, m)
	if err != nil {
		return r, err
	}
	defer client.Close()
	boot, err := client.Boot(ctx)
	if err != nil {
		return r, err
	}
	now := time.Now()
	switch due, why := dueRestart(r, boot, now.Sub(c.toldAt(m.Name)) < c.cfg.Insist); due {
	case restartWaits:
		r.Message = why
	case restartDone:
		r.FinishedAt = second(now)
	case restartBegins:
		if r.StartedAt == nil {
			began := r
			began.BootID, began.StartedAt = boot.ID, second(now)
			if why, err := c.begin(ctx, m, began); why != "" || err != nil {
				r.Message = why
				return r, err
			}
			r = began
		}
		c.cfg.Logger.Info("restarting a machine", "machine", m.Name, "tenant", m.Labels[cloud.LabelTenant], "boot", boot.ID)
		if err := client.Reboot(ctx); err != nil {
			return r, err
		}
		c.tell(m.Name, now)
	}
	return r, nil
}

// gaveUp says why a restart is not waited for any longer; "" while it is. One that was asked for long ago is no longer
// what anybody expects of a machine that comes back.
func (c *Restart) gaveUp(m *cloud.Machine, r cloud.Restart) string {
	now := time.Now()
	since := func(t time.Time) time.Duration { return now.Sub(t).Truncate(time.Second) }
	silent := m.Status.DisconnectedAt
	switch {
	case !r.Pending():
		return ""
	case r.Begun():
		if took := since(*r.StartedAt); took >= c.cfg.Patience {
			return fmt.Sprintf("given up: it was not ready again %s after it was told to restart: %s", took, r.Message)
		}
	case away(m) && since(*silent) >= c.cfg.Patience && since(r.RequestedAt) >= c.cfg.Patience:
		return fmt.Sprintf("given up: it could not be told to restart, and does not answer since %s: %s", since(*silent), r.Message)
	case since(r.RequestedAt) >= c.cfg.Queue:
		return fmt.Sprintf("given up: it could not begin within %s: %s", c.cfg.Queue, r.Message)
	}
	return ""
}

func second(t time.Time) *time.Time {
	t = t.UTC().Truncate(time.Second)
	return &t
}

func (c *Restart) toldAt(machine string) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.told[machine]
}

// tell notes when a machine was told to reboot; the zero time forgets it.
func (c *Restart) tell(machine string, at time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.told[machine] = at; at.IsZero() {
		delete(c.told, machine)
	}
}

type restartStep int

const (
	restartWaits restartStep = iota
	restartBegins
	restartDone
)

// dueRestart decides what a restart needs next, by the boot that the machine runs. Told: it was told to reboot lately.
func dueRestart(r cloud.Restart, boot machineapi.Boot, told bool) (restartStep, string) {
	switch {
	case r.BootID != "" && boot.ID != r.BootID && boot.Ready:
		return restartDone, ""
	case r.BootID != "" && boot.ID != r.BootID:
		return restartWaits, "it has booted, and is not ready yet" + because(boot.Unmet)
	case told:
		return restartWaits, "it is going down"
	}
	return restartBegins, ""
}

func because(unmet []string) string {
	if len(unmet) == 0 {
		return ""
	}
	return ": " + joined(unmet)
}

// begin puts the start of a restart on record, when it is the machine's turn; else it answers what that waits for.
func (c *Restart) begin(ctx context.Context, m *cloud.Machine, r cloud.Restart) (why string, err error) {
	if why, err = c.needed(ctx, m); why != "" || err != nil {
		return why, err
	}
	err = c.cfg.Store.Update(ctx, func(tx store.Tx) error {
		why = ""
		fresh, err := cloud.Machines.Get(tx, m.Name)
		if err != nil {
			return err
		}
		if !sameRestart(fresh, m) {
			why = "it was changed meanwhile"
			return nil
		}
		w, err := readWorld(tx, m.Labels[cloud.LabelTenant])
		if err != nil {
			return err
		}
		if why = w.mayRestart(fresh); why != "" {
			return nil
		}
		fresh.Spec.Restart = &r
		return cloud.Machines.Update(tx, fresh)
	})
	return why, err
}

// needed asks the control plane whether its etcd can do without the machine: what is known of the others may be old.
func (c *Restart) needed(ctx context.Context, m *cloud.Machine) (string, error) {
	if !isControlPlane(m) {
		return "", nil
	}
	tenant := m.Labels[cloud.LabelTenant]
	var members []*cloud.Machine
	err := c.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		members, _, err = cloud.Machines.List(r, store.Query{Index: "tenant", Value: tenant})
		return err
	})
	if err != nil {
		return "", err
	}
	members = slices.DeleteFunc(members, func(o *cloud.Machine) bool { return !isControlPlane(o) })
	i := slices.IndexFunc(members, func(o *cloud.Machine) bool { return o.Name == m.Name })
	if i < 0 {
		return "", nil
	}
	ctx, cancel := context.WithTimeout(ctx, 3*inspectTimeout)
	defer cancel()
	return ask(ctx, c.cfg.Credentials.members(), tenant, members).needs(members[i]), nil
}

func sameRestart(a, b *cloud.Machine) bool {
	return a.UID == b.UID && a.Spec.Restart != nil && a.Spec.Restart.ID == b.Spec.Restart.ID && a.Labels[cloud.LabelTenant] == b.Labels[cloud.LabelTenant]
}

// record writes how far a restart is, if that is news.
func (c *Restart) record(ctx context.Context, m *cloud.Machine, r cloud.Restart) error {
	err := c.cfg.Store.Update(ctx, func(tx store.Tx) error {
		fresh, err := cloud.Machines.Get(tx, m.Name)
		if err != nil || !sameRestart(fresh, m) || same(*fresh.Spec.Restart, r) {
			return err
		}
		fresh.Spec.Restart = &r
		return cloud.Machines.Update(tx, fresh)
	})
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	return err
}
