package pools

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Cluster manages one RADOS pool. [ceph.Client] implements it, and documents the methods.
type Cluster interface {
	State(ctx context.Context) (ceph.PoolState, error)
	Usage(ctx context.Context) (ceph.Usage, error)

	Namespaces(ctx context.Context) ([]string, error)
	EnsureNamespace(ctx context.Context, namespace string) error
	EraseNamespace(ctx context.Context, namespace string) error
	DiscardData(ctx context.Context, namespace string) error

	List(ctx context.Context, namespace string) ([]ceph.Image, error)
	Cloned(ctx context.Context, namespace string) (bool, error)
	Rename(ctx context.Context, from, to ceph.Ref) error

	Users(ctx context.Context) ([]ceph.User, error)
	EnsureUser(ctx context.Context, name string, access ceph.Access) (key string, _ error)
	RemoveUser(ctx context.Context, name string) error

	GetObject(ctx context.Context, namespace, name string) ([]byte, error)
	RemoveObject(ctx context.Context, namespace, name string) error

	LocalAddress() netip.Addr
	Watchers(ctx context.Context, namespace string) ([]netip.Addr, error)
	Block(ctx context.Context, a netip.Addr) error
	Unblock(ctx context.Context, a netip.Addr) error
	Evict(ctx context.Context, namespace string, addresses []netip.Addr) (others []netip.Addr, _ error)
	Holders(ctx context.Context, namespace string) ([]ceph.Holder, error)
	EvictHolder(ctx context.Context, h ceph.Holder) error
}

// Config configures a [Controller].
type Config struct {
	Store   store.Store
	Connect atlas.Connect
	Sealer  Sealer
	// Installation distinguishes this server's Ceph users from those of others. It must not contain a dot.
	Installation string
	// RootFS returns the digest of the file from which a VM's boot disk is created, or "" if it is not known.
	RootFS func(store.Reader, *atlas.VM) (string, error)
	// Open, if set, replaces Ceph's commands.
	Open func(ceph.Client) Cluster
	// StepDown, if set, asks this replica to give up the leadership, because its host is fenced or needs to be.
	// It is called repeatedly while that lasts, and must not block.
	StepDown func(cause error)
}

const (
	probeController = "storage-pool"
	hostController  = "storage-hosts"
	keyController   = "storage-keys"
	eraseController = "storage-erasure"
	sweepController = "storage-sweep"
)

// Controller manages the pools with the driver ceph. Its only stored state is their status; all else is read
// from Ceph and the hosts.
type Controller struct {
	cfg  Config
	wake func(controller, key string)

	mu sync.Mutex
	// states is keyed by the UID of a pool.
	states map[string]*poolState
	// erasures is keyed by POOL/NAMESPACE.
	erasures map[string]*erasure
}

// poolState is what the controller remembers about a pool. The controller's mutex guards it.
type poolState struct {
	name  string
	probe probeResult
	// users has the pool's Ceph users by name. It is nil until they have been listed, and may be a minute old.
	users map[string]ceph.User
	// faults has why each host that was asked cannot use the pool, or "".
	faults map[string]string
	// denied is set for a host whose keys Ceph has refused to create or delete.
	denied map[string]bool
	// addresses has the address from which each host last said that it reaches Ceph, by the host's UID.
	addresses map[string]netip.Addr
	// blocked has the addresses that Ceph blocks.
	blocked []netip.Addr
	// granting has the namespaces for which each host may be getting a key right now.
	granting map[string][]string
	// evictedAt has when the server last looked for the locks at each host's former addresses.
	evictedAt map[string]time.Time
}

// New returns a controller. It does nothing until it is added to a running manager.
func New(cfg Config) *Controller {
	if cfg.Open == nil {
		cfg.Open = func(client ceph.Client) Cluster { return client }
	}
	if cfg.StepDown == nil {
		cfg.StepDown = func(error) {}
	}
	return &Controller{cfg: cfg, wake: func(string, string) {}, states: map[string]*poolState{}, erasures: map[string]*erasure{}}
}

// Add registers the controllers with m.
func (c *Controller) Add(m *reconcile.Manager) error {
	c.wake = m.Wake
	pools := []reconcile.Source{{Query: store.Query{Kind: atlas.StoragePools.Kind.Name}}}
	return errors.Join(
		m.Add(reconcile.Controller{Name: probeController, Reconciler: reconcile.Func(c.reconcilePool), Sources: pools, Workers: 8, BackoffMax: probeInterval}),
		m.Add(reconcile.Controller{Name: sweepController, Reconciler: reconcile.Func(c.sweep), Sources: pools, Workers: 2, BackoffMax: sweepInterval}),
		m.Add(reconcile.Controller{
			Name: hostController, Reconciler: reconcile.Func(c.reconcileHost), Debounce: 20 * time.Millisecond,
			Sources: []reconcile.Source{
				{Query: store.Query{Kind: atlas.Hosts.Kind.Name}},
				{Query: store.Query{Kind: atlas.VMs.Kind.Name}, Keys: hostsOf},
				{Query: store.Query{Kind: atlas.Volumes.Kind.Name}, Keys: hostsOf},
			},
		}),
		m.Add(reconcile.Controller{Name: keyController, Reconciler: reconcile.Func(c.reconcileKeys), Workers: 8, BackoffMax: probeInterval}),
		m.Add(reconcile.Controller{Name: eraseController, Reconciler: reconcile.Func(c.reconcileErasure), Workers: 4}),
	)
}

// hostsOf returns the hosts that may need keys for a VM or a volume.
func hostsOf(e store.Event) (hosts []string) {
	var status struct {
		Host, StoragePool                    string
		TargetStoragePool, FormerStoragePool string
		SharedDisk                           bool
		Volumes                              []string
		Reservations                         []atlasv1.Reservation
		Move                                 *atlasv1.VolumeMove
	}
	_ = json.Unmarshal(e.Object.Status, &status) // a malformed object fails when it is read
	mayBeShared := status.SharedDisk || len(status.Volumes) > 0 || cmp.Or(status.StoragePool, status.TargetStoragePool, status.FormerStoragePool) != ""
	if !mayBeShared || status.Host == "" {
		return nil
	}
	for _, r := range status.Reservations {
		hosts = append(hosts, r.Host)
	}
	if status.Move != nil {
		hosts = append(hosts, status.Move.Destination)
	}
	return append(hosts, status.Host)
}

// reconcileHost queues the keys of a host for each shared pool.
func (c *Controller) reconcileHost(ctx context.Context, host string) (reconcile.Result, error) {
	return reconcile.Result{}, c.cfg.Store.View(ctx, func(r store.Reader) error {
		shared, err := listShared(r)
		for _, p := range shared {
			c.wakeKeys(p.Name, host)
		}
		return err
	})
}

func (c *Controller) wakeKeys(pool, host string) { c.wake(keyController, pool+"/"+host) }

// openPool is a shared pool as it was read at the start of a reconcile.
type openPool struct {
	*Controller
	pool    *atlas.StoragePool
	info    atlas.Pool
	state   *poolState
	cluster Cluster
}

// open returns nil unless the named pool exists and is shared.
func (c *Controller) open(ctx context.Context, name string) (*openPool, error) {
	p, err := atlas.Load(ctx, c.cfg.Store, atlas.StoragePools, name)
	if err != nil {
		return nil, fmt.Errorf("get storage pool %s: %w", name, err)
	}
	if p == nil || p.Spec.Ceph == nil {
		return nil, nil
	}
	client, clientErr := clientOf(p, c.cfg.Sealer)
	info, infoErr := atlas.DescribePool(p)
	if err := errors.Join(clientErr, infoErr); err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.states[p.UID] == nil {
		c.states[p.UID] = &poolState{
			name: name, faults: map[string]string{}, denied: map[string]bool{}, granting: map[string][]string{},
			evictedAt: map[string]time.Time{}, addresses: map[string]netip.Addr{},
		}
	}
	return &openPool{Controller: c, pool: p, info: info, state: c.states[p.UID], cluster: c.cfg.Open(client)}, nil
}

// forget drops the state of the pools that had the given name, except the one with the UID keep.
func (c *Controller) forget(name, keep string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.states, func(uid string, s *poolState) bool { return s.name == name && uid != keep })
}

// unusable returns why nothing may be changed in the cluster now, or "".
func (s *openPool) unusable() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.info.Unusable() == "" && s.state.users == nil {
		return "the server has yet to reach storage pool " + s.pool.Name
	}
	return s.info.Unusable()
}

// knownUsers returns the pool's users as far as the controller knows, sorted by name.
func (s *openPool) knownUsers() (users []ceph.User) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(s.state.users)) {
		users = append(users, s.state.users[name])
	}
	return users
}

// listUsers reads the pool's users from Ceph. If that overwrites the record of a concurrent change, the change is
// merely repeated.
func (s *openPool) listUsers(ctx context.Context) ([]ceph.User, error) {
	users, err := s.cluster.Users(ctx)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.state.users = map[string]ceph.User{}
	for _, u := range users {
		s.state.users[u.Name] = u
	}
	return users, nil
}

func (s *openPool) revoke(ctx context.Context, user string) error {
	if err := s.cluster.RemoveUser(ctx, user); err != nil {
		return fmt.Errorf("remove Ceph user %s: %w", user, err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.state.users, user)
	return nil
}
