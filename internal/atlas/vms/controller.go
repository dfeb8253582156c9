package vms

import (
	"context"
	"errors"
	"net/netip"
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
	// Mesh is the prefix of mesh addresses.
	Mesh netip.Prefix
	// ImageSpec returns the spec with which a host downloads an image.
	ImageSpec func(atlasv1.Content, *atlas.Host) metalv1.ImageSpec
	// UserData returns the complete user data of a VM that has spec.streamNode. It is called before
	// each attempt to create the VM on its host.
	UserData func(ctx context.Context, vm *atlas.VM, host *atlas.Host) ([]byte, error)
	// Erase erases the disk of a deleted VM in a shared storage pool.
	Erase atlas.Erase
	// KeyHolders returns the hosts that have been given a key for a namespace of a shared storage pool, and
	// whether that is known yet. It must not block.
	KeyHolders func(pool, namespace string) (hosts []string, known bool)
	// Ownership, if set, returns why only the object that a VM belongs to may delete it, or "". It is
	// called inside transactions, also for VMs that are not stored.
	Ownership func(ctx context.Context, r store.Reader, vm *atlas.VM) (string, error)
}

const (
	schedulerName = "vm-scheduler"
	vmName        = "virtual-machine"
	reportsName   = "vm-reports"
	volumesName   = "vm-volumes"
	unknownName   = "vm-adoption"

	// One host can occupy only workersPerHost of the workers, for at most hostTimeout each.
	workers, workersPerHost = 128, 2
	hostTimeout             = 15 * time.Second

	minPoll, maxPoll = 100 * time.Millisecond, 5 * time.Second
	slowPoll         = 30 * time.Second
)

// Controller places VMs and applies their specs to hosts.
type Controller struct {
	cfg     Config
	wake    func(controller, key string)
	started time.Time

	// allReported is set once every Ready host has reported. See awaitReports.
	allReported atomic.Bool

	mu sync.Mutex
	// reports has what each host last reported.
	reports map[string]*hostReport
	// gates has the hosts that are being called.
	gates map[string]*gate
	// refusals has the VMs whose host recently refused to resize them.
	refusals map[string]refusal
	// echoes has the VMs that are being reconciled, or whose last reconcile has written them.
	echoes map[string]echo
	// verified maps the names of the VMs whose host has no newer manifest to their UIDs.
	verified map[string]string
}

// New returns a controller. It does nothing until it is added to a running manager.
func New(cfg Config) *Controller {
	return &Controller{
		cfg: cfg, wake: func(string, string) {}, started: time.Now(), verified: map[string]string{},
		reports: map[string]*hostReport{}, gates: map[string]*gate{}, refusals: map[string]refusal{}, echoes: map[string]echo{},
	}
}

// Add registers the scheduler and the VM controller with m.
func (c *Controller) Add(m *reconcile.Manager) error {
	c.wake = m.Wake
	// The difference of a stored VM has the VM's name, and that of an unknown one has its host as the parent.
	stored := differences.Source(kind, func(o meta.ObjectReference) string { return o.Name })
	unknown := differences.Source(kind, func(o meta.ObjectReference) string { return o.Parent })
	return errors.Join(
		m.Add(reconcile.Controller{
			Name: schedulerName, Sources: schedulerSources(), Reconciler: reconcile.Func(c.schedule),
			Debounce: 20 * time.Millisecond, MaxDebounce: 250 * time.Millisecond, Resync: time.Minute, BackoffMax: slowPoll,
		}),
		m.Add(reconcile.Controller{
			Name: vmName, Sources: []reconcile.Source{{Query: store.Query{Kind: atlas.VMs.Kind.Name}}, stored},
			Reconciler: reconcile.Func(c.reconcileUnlessEcho), Workers: workers, BackoffMax: slowPoll,
		}),
		m.Add(reconcile.Controller{
			Name: reportsName, Sources: []reconcile.Source{{Query: store.Query{Kind: atlas.Hosts.Kind.Name}}},
			Reconciler: reconcile.Func(c.compareReport), Debounce: 100 * time.Millisecond, MaxDebounce: time.Second, BackoffMax: slowPoll,
		}),
		m.Add(reconcile.Controller{
			Name: unknownName, Sources: []reconcile.Source{{Query: store.Query{Kind: atlas.Hosts.Kind.Name}}, unknown},
			Reconciler: reconcile.Func(c.reconcileUnknown), Workers: 4, Debounce: 100 * time.Millisecond, BackoffMax: unknownPoll,
		}),
		m.Add(reconcile.Controller{
			Name: volumesName, Sources: []reconcile.Source{{Query: store.Query{Kind: atlas.Volumes.Kind.Name}}}, Reconciler: reconcile.Func(c.wakeUsers),
		}),
	)
}

// echo records the revision that a reconcile wrote and the result that it returned. The write queues
// the VM again, and the next reconcile can reuse the result if the revision is unchanged.
type echo struct {
	revision int64
	result   reconcile.Result
}

// reconcileUnlessEcho reconciles a VM, unless the VM was queued only by the previous reconcile's own
// write. Such reconciles would double the calls to hosts.
func (c *Controller) reconcileUnlessEcho(ctx context.Context, name string) (result reconcile.Result, err error) {
	c.mu.Lock()
	last := c.echoes[name]
	c.echoes[name] = echo{}
	c.mu.Unlock()
	var written int64
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		// If wakeVM has deleted the entry in the meantime, the next reconcile must not be skipped.
		if _, notWoken := c.echoes[name]; notWoken && written != 0 && err == nil {
			c.echoes[name] = echo{written, result}
		} else {
			delete(c.echoes, name)
		}
	}()

	r := &run{Controller: c}
	err = c.cfg.Store.View(ctx, func(v store.Reader) error {
		o, err := v.Get(atlas.VMs.Kind.Name, name)
		if errors.Is(err, store.ErrNotFound) {
			c.setVerified(name, "")
			return nil
		}
		if err != nil {
			return err
		}
		if r.difference, err = differences.Lookup(v, referenceTo(name)); err != nil {
			return err
		}
		if o.Revision == last.revision && r.difference == nil {
			result = last.result
			return nil
		}
		r.vm, err = atlas.VMs.Decode(o)
		if err != nil {
			return err
		}
		if r.vm.Status.Host != "" {
			r.host, err = atlas.Lookup(v, atlas.Hosts, r.vm.Status.Host)
		}
		return err
	})
	if err != nil || r.vm == nil {
		return result, err
	}
	if r.vm.Status.Host == "" && !r.vm.Deleting() && !c.isReported(r.vm) {
		return result, nil // the scheduler has yet to place it
	}
	read := r.vm.Revision
	result, err = r.reconcile(ctx)
	if errors.Is(err, errSuperseded) || errors.Is(err, store.ErrConflict) {
		return reconcile.Result{}, nil // the change has queued the VM again
	}
	if r.vm.Revision != read {
		written = r.vm.Revision
	}
	return result, err
}

// wakeVM queues a VM, and ensures that it is reconciled even if it has not changed in the store.
func (c *Controller) wakeVM(name string) {
	c.mu.Lock()
	delete(c.echoes, name)
	c.mu.Unlock()
	c.wake(vmName, name)
}

// gate limits the concurrent reconciles of one host's VMs, without making workers wait.
type gate struct {
	active  int
	waiting map[string]struct{}
}

// enter reports whether vm may call host now. If so, the caller must call leave. If not, vm is
// usually woken when there is room, but must also retry on its own.
func (c *Controller) enter(host, vm string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	g := c.gates[host]
	if g == nil {
		g = &gate{waiting: map[string]struct{}{}}
		c.gates[host] = g
	}
	if g.active == workersPerHost {
		g.waiting[vm] = struct{}{}
		return false
	}
	delete(g.waiting, vm)
	g.active++
	return true
}

func (c *Controller) leave(host string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	g := c.gates[host]
	g.active--
	for vm := range g.waiting {
		delete(g.waiting, vm)
		c.wake(vmName, vm)
		break
	}
	if g.active == 0 && len(g.waiting) == 0 {
		delete(c.gates, host)
	}
}
