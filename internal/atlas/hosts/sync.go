package hosts

import (
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// syncRate limits the routes and names per second in syncs that are not urgent. A peer counts as peerCost
	// routes. Without it, a burst of new VMs would cost time in proportion to hosts × VMs².
	syncRate, peerCost = 150_000, 5
	// stagger separates the first syncs of the hosts that exist when the server starts.
	stagger = 10 * time.Millisecond
)

// Config configures a [Syncer]. All fields but CA, Observe, ObserveVolumes, Balancers and Endpoints are required.
type Config struct {
	Store   store.Store
	Connect atlas.Connect
	Logger  *slog.Logger
	// CA is what the credentials of hosts are kept up to date with.
	CA *CA
	// Version is the server's, with which those of the hosts are compared.
	Version string
	// Mesh is the prefix of the VMs' mesh addresses.
	Mesh netip.Prefix
	// TrustedKey verifies console tokens and migration grants.
	TrustedKey metalv1.TrustedKey
	// RosterKeys signs the list of hosts that each host keeps.
	RosterKeys atlas.RecordKeys
	// Observe receives the VMs of a host whenever it reports them, about every 5 seconds. It is
	// called concurrently for different hosts, and must not block.
	Observe func(host string, vms []metalv1.VMReport)
	// ObserveVolumes is like Observe, for the host's volumes.
	ObserveVolumes func(host string, volumes []metalv1.Volume)
	Balancers      Balancers
	// Endpoints adds to the management endpoints that hosts close to their guests.
	Endpoints EndpointSource
}

// Syncer sends each host its mesh peers, the names of VMs, the management endpoints and the trusted key, and records its status.
//
// Each host has a goroutine instead of a key in a work queue, so that no number of unresponsive hosts
// can delay the others.
type Syncer struct {
	config   Config
	table    *table
	limiter  *rate.Limiter
	informed atomic.Bool
	// reporting has the names of the hosts that have reported since the server started.
	reporting sync.Map
	// wake queues a host for the controller of differences.
	wake func(name string)
}

// NewSyncer returns a Syncer. Call Run to start it.
func NewSyncer(config Config) *Syncer {
	return &Syncer{config: config, table: newTable(), limiter: rate.NewLimiter(syncRate, syncRate), wake: func(string) {}}
}

// Informed reports whether every host that responds has reported once. From then on, the store has
// [atlas.Evidence] of all that those hosts know about a later database.
func (s *Syncer) Informed() bool { return s.informed.Load() }

// Run syncs the hosts until ctx is done. It returns an error if the store is closed first.
func (s *Syncer) Run(ctx context.Context) error {
	s.table = newTable() // Run is called again after a panic
	group, ctx := errgroup.WithContext(ctx)
	start := func(f func() error) { group.Go(func() error { return panics.Catch(f) }) }
	follow := func(kind store.Kind, handle func(store.Batch)) error {
		return reconcile.Follow(ctx, s.config.Store, store.Query{Kind: kind.Name}, s.config.Logger, handle)
	}
	// No host is synced before everything else is loaded, because a partial list would remove routes or open endpoints.
	followHosts := sync.OnceFunc(func() {
		start(func() error {
			return follow(atlas.Hosts.Kind, func(b store.Batch) {
				for i, name := range s.applyHosts(b) {
					start(func() error {
						delay := (time.Duration(i) * stagger) % pollInterval
						s.serve(ctx, name, delay)
						return nil
					})
				}
			})
		})
	})
	followBalancers := sync.OnceFunc(func() {
		start(func() error {
			return follow(atlas.LoadBalancers.Kind, func(b store.Batch) {
				s.applyBalancers(b)
				followHosts()
			})
		})
	})
	followVMs := sync.OnceFunc(func() {
		start(func() error {
			return follow(atlas.VMs.Kind, func(b store.Batch) {
				s.applyVMs(b)
				followBalancers()
			})
		})
	})
	if s.config.Endpoints == nil {
		followVMs()
	} else {
		start(func() error {
			return s.config.Endpoints(ctx, func(all []metalv1.ManagementEndpoints) {
				s.table.setOtherEndpoints(all)
				followVMs()
			})
		})
	}
	start(func() error {
		return follow(atlas.HostEvidence.Kind, func(b store.Batch) {
			if len(b.Events) > 0 {
				s.table.markAll()
			}
		})
	})
	return group.Wait()
}

// changes converts a batch to the new value of each object by key, which is nil after a deletion.
func changes[S, T, V any](log *slog.Logger, kind store.Type[S, T], b store.Batch, convert func(*store.Resource[S, T]) (string, *V)) map[string]*V {
	changed := make(map[string]*V, len(b.Events))
	for _, e := range b.Events {
		obj, err := kind.Decode(e.Object)
		if err != nil {
			log.Error("cannot update the mesh", "error", err)
			continue
		}
		key, value := convert(obj)
		if e.Type == store.Deleted {
			value = nil
		}
		changed[key] = value
	}
	return changed
}

// deleteMissing marks each known key that is absent from snapshot as deleted, by adding a nil entry.
func deleteMissing[V, W any](snapshot map[string]*V, known map[string]W) {
	for key := range known {
		if _, ok := snapshot[key]; !ok {
			snapshot[key] = nil
		}
	}
}

func (s *Syncer) applyVMs(b store.Batch) {
	changed := changes(s.config.Logger, atlas.VMs, b, func(vm *atlas.VM) (string, *endpoint) {
		return atlas.MetalID(&vm.Metadata), endpointOf(vm, s.config.Mesh)
	})
	s.table.mu.Lock()
	defer s.table.mu.Unlock()
	if b.Initial {
		deleteMissing(changed, s.table.vms)
	}
	for id, e := range changed {
		old := s.table.vms[id]
		if old == nil || !old.isBalancer() {
			s.table.setVM(id, e)
		}
	}
}

// applyHosts applies a batch of host changes to the table, and returns the names of the new members.
func (s *Syncer) applyHosts(b store.Batch) (added []string) {
	changed := changes(s.config.Logger, atlas.Hosts, b, func(h *atlas.Host) (string, *atlas.Host) { return h.Name, h })
	s.table.mu.Lock()
	defer s.table.mu.Unlock()
	if b.Initial {
		deleteMissing(changed, s.table.members)
	}
	for name, host := range changed {
		if s.table.setHost(name, host) {
			added = append(added, name)
		}
	}
	return added
}
