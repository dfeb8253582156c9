// Package failover moves the VMs of a lost host to other hosts.
//
// A host is lost if the server cannot reach it, and Ceph has not heard from the processes that serve its disks. That
// is a guess, and safety does not depend on it. It depends on the order of these steps, each of which can be repeated:
//
//  1. Store an [atlas.Fence] with the host's addresses. From then on, what the host reports is ignored.
//  2. Have Ceph block those addresses. The host's keys work from no others.
//  3. For each VM, delete the host's keys and break its locks. Then check that another host can read its record.
//  4. Record that the host's copy is stale, and assign the VM to another host, which then recovers it.
//
// When the host returns, it discards the stale copies, and only then are its addresses unblocked.
package failover

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Storage fences hosts in shared storage pools. Its methods are idempotent, and do not wait for a pool that is down.
// Their errors name the pool.
type Storage interface {
	// Addresses returns the addresses from which a host may be using a pool. It fails if another host has one of them too.
	Addresses(ctx context.Context, pool, host string) ([]netip.Addr, error)
	// CurrentAddress returns the address from which a host says that it uses a pool, or the zero value if it has yet to.
	CurrentAddress(pool string, host *atlas.Host) netip.Addr
	// RefreshAddress asks a host for its CurrentAddress now, even if it is not Ready. The address stays the zero value if
	// the host has no route to the pool, or the pool does not exist.
	RefreshAddress(ctx context.Context, pool string, host *atlas.Host) error
	// KeyHolders returns the hosts that have a key for a disk, and whether that is known yet.
	KeyHolders(pool, namespace string) (hosts []string, known bool)
	// Watchers returns the addresses of the clients that have a disk open, and have been heard from in the last 30 seconds.
	Watchers(ctx context.Context, pool, namespace string) ([]netip.Addr, error)
	// LockHolders returns the addresses of the clients that have the lock of a disk, whether or not they are alive.
	LockHolders(ctx context.Context, pool, namespace string) ([]netip.Addr, error)
	// Record returns the record of the VM with the given ID, and whether a host has saved one.
	Record(ctx context.Context, pool, id string) (data []byte, found bool, _ error)
	// HasDisk reports whether a namespace has a complete disk.
	HasDisk(ctx context.Context, pool, namespace string) (bool, error)
	// PrepareBlock fails if the server has one of the addresses, and then asks the server to step down as leader.
	PrepareBlock(ctx context.Context, pool string, addresses []netip.Addr) error
	// Block returns nil once Ceph has confirmed that it refuses all clients at an address.
	Block(ctx context.Context, pool string, a netip.Addr) error
	// Unblock undoes Block.
	Unblock(ctx context.Context, pool string, a netip.Addr) error
	// Evict deletes the keys of a host for a disk, and breaks the locks that are held from its blocked addresses. It returns
	// the other addresses from which the disk may be in use. Call Addresses first.
	Evict(ctx context.Context, pool, namespace, host string, blocked []netip.Addr) (others []netip.Addr, _ error)
}

// Config configures a [Controller]. All fields are required.
type Config struct {
	Store   store.Store
	Connect atlas.Connect
	Storage Storage
	Logger  *slog.Logger
}

const controllerName = "failover"

const (
	// A host is examined every fastPoll for its first fastPeriod of being down, and every slowPoll afterward.
	fastPoll   = time.Second
	slowPoll   = 10 * time.Second
	fastPeriod = 2 * time.Minute
	// settleTime is how long the server, the pool and the destination must have been up before a host counts as lost.
	// After an outage of the network or of power, machines return one by one.
	settleTime  = 30 * time.Second
	hostTimeout = 10 * time.Second
	// concurrency limits the Ceph commands that run at once for one host.
	concurrency = 8
)

// Controller fences lost hosts, reassigns their VMs, and lifts the fences of hosts that return. Its keys are host names.
type Controller struct {
	cfg  Config
	wake func(controller, key string)
	// started returns the time of the first reconcile, which for a replica is when it became the leader.
	started func() time.Time
	records recordCache
}

// New returns a controller. It does nothing until it is added to a running manager.
func New(cfg Config) *Controller { return &Controller{cfg: cfg, started: sync.OnceValue(time.Now)} }

// Add registers the controller with m.
func (c *Controller) Add(m *reconcile.Manager) error {
	c.wake = m.Wake
	return m.Add(reconcile.Controller{
		Name: controllerName, Reconciler: reconcile.Func(c.reconcile), Workers: 16, BackoffMax: slowPoll, Timeout: 10 * time.Minute,
		Sources: []reconcile.Source{
			{Query: store.Query{Kind: atlas.Hosts.Kind.Name}},
			{Query: store.Query{Kind: atlas.Fences.Kind.Name}},
			{Query: store.Query{Kind: atlas.VMs.Kind.Name}, Keys: hostsOfFailoverVM},
			{Query: store.Query{Kind: atlas.Volumes.Kind.Name}, Keys: hostsOfStrandedVolume},
		},
	})
}

func hostsOfFailoverVM(e store.Event) (hosts []string) {
	var spec struct{ Failover bool }
	var status struct {
		Failover     struct{ Pending bool }
		Reservations []atlasv1.Reservation
	}
	_ = json.Unmarshal(e.Object.Spec, &spec) // a malformed object fails when it is read
	_ = json.Unmarshal(e.Object.Status, &status)
	if spec.Failover || status.Failover.Pending {
		for _, held := range status.Reservations {
			hosts = append(hosts, held.Host)
		}
	}
	return hosts
}

// run is one reconcile of one host.
type run struct {
	*Controller
	name string
	// host is nil if it has been removed, and fence is nil if it has none.
	host  *atlas.Host
	fence *atlas.Fence
}

func (c *Controller) reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	c.started() // the first call records the time
	r := &run{Controller: c, name: name}
	if err := c.cfg.Store.View(ctx, r.load); err != nil {
		return reconcile.Result{}, err
	}
	switch {
	case r.fence != nil && r.fence.Status.Lifting:
		return reconcile.Result{}, r.lift(ctx)
	case !answers(r.host):
		return r.evacuate(ctx)
	case r.fence != nil && r.fence.Status.HostUID != r.host.UID:
		return r.identify(ctx)
	case r.fence != nil:
		return r.readmit(ctx)
	case atlas.AwaitsFenceCheck(&r.host.Status):
		return r.checkOtherFences(ctx)
	}
	return reconcile.Result{}, nil
}

func (r *run) load(view store.Reader) (err error) {
	if r.host, err = atlas.Lookup(view, atlas.Hosts, r.name); err != nil {
		return fmt.Errorf("get host %s: %w", r.name, err)
	}
	if r.fence, err = atlas.Lookup(view, atlas.Fences, r.name); err != nil {
		return fmt.Errorf("get the fence of host %s: %w", r.name, err)
	}
	return nil
}

// answers reports whether the server reaches host, which may be nil.
func answers(host *atlas.Host) bool {
	if host == nil {
		return false
	}
	returning := atlas.ReadyCondition(host.Status.Readiness).Reason == atlas.ReasonHostReturning
	return atlas.HostResponds(host) || returning
}

// isStale reports whether the host's copy of vm will be discarded.
func (r *run) isStale(vm *atlas.VM) bool {
	return r.fence != nil && slices.Contains(r.fence.Status.StaleVMs, atlas.MetalID(&vm.Metadata))
}

// The reasons of the Fenced condition, apart from [atlas.ReasonFenceLifting].
const (
	reasonUnconfirmed = "Unconfirmed"
	reasonHostLost    = "HostLost"
)

// setFenced sets the Fenced condition of the named host, if that exists and the stored fence is its own.
func setFenced(tx store.Tx, name, reason, message string) error {
	host, hostErr := atlas.Lookup(tx, atlas.Hosts, name)
	fence, fenceErr := atlas.Lookup(tx, atlas.Fences, name)
	if host == nil || fence == nil || fence.Status.HostUID != host.UID {
		return errors.Join(hostErr, fenceErr)
	}
	atlas.SetCondition(&host.Status.Readiness, atlasv1.ConditionFenced, reason != reasonUnconfirmed, reason, message)
	if atlas.HostResponds(host) && atlas.MayHaveStaleVMs(host) {
		atlas.MarkReturning(&host.Status)
	}
	return atlas.Hosts.Update(tx, host)
}

// markPending records that no host has a current copy of vm. The caller must store vm.
func markPending(r store.Reader, vm *atlas.VM) error {
	volumes, err := atlas.FailoverVolumes(r, vm)
	if err != nil {
		return fmt.Errorf("list the volumes of VM %s: %w", vm.Name, err)
	}
	s := &vm.Status
	s.Failover = &atlasv1.FailoverStatus{From: s.Host, At: time.Now().UTC(), Pending: true}
	for _, v := range volumes {
		s.Failover.Volumes = append(s.Failover.Volumes, v.Name)
	}
	s.Volumes = atlas.Union(s.Volumes, s.Failover.Volumes)
	s.LastMigrationID = ""
	return nil
}

// markAbandoned calls markPending for the stale VMs that a migration has left on the host. It reports whether any
// stale VM is still migrating.
func (r *run) markAbandoned(tx store.Tx) (migrating bool, _ error) {
	vms, err := atlas.FindVMs(tx, atlas.ByHost, r.name)
	if err != nil {
		return false, fmt.Errorf("list the VMs of host %s: %w", r.name, err)
	}
	for _, vm := range vms {
		switch {
		case !r.isStale(vm) || atlas.AwaitsRecovery(vm):
		case vm.Status.Migration != "":
			migrating = true
		default:
			if err := markPending(tx, vm); err != nil {
				return false, err
			}
			if err := errors.Join(atlas.SaveVM(tx, vm), atlas.HandOverVolumes(tx, vm)); err != nil {
				return false, fmt.Errorf("store VM %s: %w", vm.Name, err)
			}
		}
	}
	return migrating, nil
}
