package volumes

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Config configures a [Controller].
type Config struct {
	Store   store.Store
	Connect atlas.Connect
	// Hold returns why the stored spec of a VM may be out of date, or "". No volume is brought to such a VM.
	Hold func(*atlas.VM) string
	// Erase erases the data that a volume leaves in a shared storage pool.
	Erase atlas.Erase
}

const (
	volumeController = "volume"
	hostController   = "volume-reports"

	// readTimeout is short, so that one host's fence does not expire while others are read.
	readTimeout, requestTimeout = 8 * time.Second, 30 * time.Second
	minPoll, maxPoll            = 100 * time.Millisecond, 5 * time.Second
	// readPatience is how long reads of a volume may fail before it reports that.
	readPatience = 30 * time.Second
)

// Controller keeps each volume on the host that needs it.
type Controller struct {
	cfg     Config
	wake    func(controller, key string)
	started time.Time
	// informed is set once every host that responds has reported.
	informed atomic.Bool

	mu sync.Mutex
	// reports has the volumes that each host last reported, by ID. The inner maps are never modified.
	reports map[string]map[string]metalv1.Volume
	// compared has each host as it was when its volumes were last woken.
	compared map[string]hostState
	// failingSince has the time since which each volume could not be read from a host that responds.
	failingSince map[string]time.Time
}

// hostState is what volumes depend on in a host.
type hostState struct {
	exists, responds, drain bool
	report                  map[string]metalv1.Volume
}

// New returns a controller. It does nothing until it is added to a running manager.
func New(cfg Config) *Controller {
	return &Controller{
		cfg: cfg, wake: func(string, string) {}, started: time.Now(),
		reports: map[string]map[string]metalv1.Volume{}, compared: map[string]hostState{}, failingSince: map[string]time.Time{},
	}
}

// Add registers the controllers with m.
func (c *Controller) Add(m *reconcile.Manager) error {
	c.wake = m.Wake
	unknown := differences.Source(kind, func(o meta.ObjectReference) string { return o.Parent })
	return errors.Join(
		m.Add(reconcile.Controller{
			Name: volumeController, Reconciler: reconcile.Func(c.reconcile), Workers: 32, Resync: time.Minute, BackoffMax: maxPoll,
			Sources: []reconcile.Source{
				{Query: store.Query{Kind: atlas.Volumes.Kind.Name}},
				{Query: store.Query{Kind: atlas.VMs.Kind.Name}, Keys: volumesOfVM},
			},
		}),
		m.Add(reconcile.Controller{
			Name: "volume-pools", Reconciler: reconcile.Func(c.wakePool), Sources: []reconcile.Source{{Query: store.Query{Kind: atlas.StoragePools.Kind.Name}}},
		}),
		m.Add(reconcile.Controller{
			Name: hostController, Reconciler: reconcile.Func(c.reconcileHost), Workers: 8, Debounce: minPoll, Resync: time.Minute, BackoffMax: maxPoll,
			Sources: []reconcile.Source{{Query: store.Query{Kind: atlas.Hosts.Kind.Name}}, unknown},
		}),
	)
}

// wakePool queues the volumes of a pool that has an outage. They then poll until it has ended.
func (c *Controller) wakePool(ctx context.Context, name string) (reconcile.Result, error) {
	return reconcile.Result{}, c.cfg.Store.View(ctx, func(r store.Reader) error {
		if pool, err := atlas.LookupPool(r, name); err != nil || !pool.Outage {
			return err
		}
		found, err := atlas.FindVolumes(r, atlas.ByPool, name)
		for _, v := range found {
			c.wake(volumeController, v.Name)
		}
		return err
	})
}

func volumesOfVM(e store.Event) []string {
	var spec struct{ Volumes []atlasv1.VolumeAttachment }
	var status struct{ Volumes []string }
	_ = json.Unmarshal(e.Object.Spec, &spec) // a malformed object fails when it is read
	_ = json.Unmarshal(e.Object.Status, &status)
	return atlas.Union(atlas.VolumeNames(&atlasv1.VirtualMachineSpec{Volumes: spec.Volumes}), status.Volumes)
}

// Observe records a host's report of its volumes. It does not block.
func (c *Controller) Observe(host string, list []metalv1.Volume) {
	report := make(map[string]metalv1.Volume, len(list))
	for _, v := range list {
		report[v.ID] = v
	}
	c.mu.Lock()
	last := c.reports[host]
	c.reports[host] = report
	c.mu.Unlock()
	if last == nil || !maps.EqualFunc(last, report, equalReports) {
		c.wake(hostController, host)
	}
}

func equalReports(a, b metalv1.Volume) bool {
	sameSize := a.SizeMiB == b.SizeMiB && a.AttachedMiB == b.AttachedMiB
	samePool := a.StoragePool == b.StoragePool
	return sameSize && samePool && a.State == b.State && a.VirtualMachineID == b.VirtualMachineID && (a.Error == nil) == (b.Error == nil)
}

// reported returns the state of the volume with the given ID on each host that reports it.
func (c *Controller) reported(id string) map[string]metalv1.VolumeState {
	c.mu.Lock()
	defer c.mu.Unlock()
	states := map[string]metalv1.VolumeState{}
	for host, report := range c.reports {
		if v, ok := report[id]; ok {
			states[host] = v.State
		}
	}
	return states
}

// unreported returns those of all that have not reported since the server started.
func (c *Controller) unreported(all []*atlas.Host) []*atlas.Host {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(all), func(host *atlas.Host) bool { return c.reports[host.Name] != nil })
}

// isInformed returns false while the first report of a host may be about to reveal that the database is out of date.
func (c *Controller) isInformed(r store.Reader) (bool, error) {
	if c.informed.Load() {
		return true, nil
	}
	all, _, err := atlas.Hosts.List(r, store.Query{})
	if err != nil {
		return false, fmt.Errorf("list hosts: %w", err)
	}
	if !slices.ContainsFunc(c.unreported(all), atlas.HostResponds) {
		c.informed.Store(true)
	}
	return c.informed.Load(), nil
}

// noteRead records whether a read of a volume has failed, and returns for how long they have.
func (c *Controller) noteRead(volume string, failed bool) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !failed {
		delete(c.failingSince, volume)
		return 0
	}
	if c.failingSince[volume].IsZero() {
		c.failingSince[volume] = time.Now()
	}
	return time.Since(c.failingSince[volume])
}

// reconcileHost wakes the volumes that a change of a host or its report affects, and handles its unknown ones.
func (c *Controller) reconcileHost(ctx context.Context, name string) (reconcile.Result, error) {
	host, err := atlas.Load(ctx, c.cfg.Store, atlas.Hosts, name)
	if err != nil {
		return reconcile.Result{}, err
	}
	c.mu.Lock()
	last, now := c.compared[name], hostState{}
	if host == nil {
		delete(c.reports, name)
	} else {
		now = hostState{exists: true, responds: atlas.HostResponds(host), drain: host.Spec.Drain, report: c.reports[name]}
	}
	c.mu.Unlock()
	if err := c.cfg.Store.View(ctx, func(r store.Reader) error { return c.wakeAffected(r, name, last, now) }); err != nil {
		return reconcile.Result{}, err
	}
	c.mu.Lock()
	c.compared[name] = now
	if host == nil {
		delete(c.compared, name)
	}
	c.mu.Unlock()
	if host != nil && (!now.responds || now.report == nil) {
		return reconcile.Result{}, nil
	}
	return c.reconcileUnknown(ctx, name, host, now.report)
}

func (c *Controller) wakeAffected(r store.Reader, host string, last, now hostState) error {
	hostChanged := last.exists != now.exists || last.responds != now.responds || last.drain != now.drain
	if !hostChanged && maps.EqualFunc(last.report, now.report, equalReports) {
		return nil
	}
	stored, err := atlas.FindVolumes(r, atlas.ByHost, host)
	if err != nil {
		return err
	}
	for _, v := range stored {
		if _, reported := now.report[v.Status.ID]; !reported {
			c.wake(volumeController, v.Name)
		}
	}
	for _, id := range atlas.Union(slices.Collect(maps.Keys(last.report)), slices.Collect(maps.Keys(now.report))) {
		if !hostChanged && equalReports(last.report[id], now.report[id]) {
			continue
		}
		v, err := atlas.LookupByVolumeID(r, id)
		if err != nil {
			return err
		}
		if v != nil {
			c.wake(volumeController, v.Name)
		}
	}
	return nil
}
