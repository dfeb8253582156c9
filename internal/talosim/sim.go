package talosim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"

	"github.com/cosi-project/runtime/pkg/state"
)

// Simulated machines listen on the standard ports.
const (
	TalosPort      = 50000
	KubernetesPort = 6443
)

// ErrExists is returned by [Sim.Add] if another machine has the address.
var ErrExists = errors.New("machine already exists")

// ErrClosed is returned by [Sim.Add] after [Sim.Close].
var ErrClosed = errors.New("simulator is closed")

// Options configures a [Sim].
type Options struct {
	// Dir is the directory in which machine disks and etcd data persist across restarts. If it is
	// empty, state is kept in memory only.
	Dir string
	// Logger receives errors and, at debug level, power events. The default discards them.
	Logger *slog.Logger
	// Timing sets the simulated delays. The default is [Demo].
	Timing Timing
	// Listen opens the machines' ports. The default is [net.Listen].
	Listen ListenFunc
	// Networked is for a simulator with one machine, at any IPv4 address, that forms a cluster with
	// the machines of other simulators.
	Networked bool
}

// ListenFunc has the signature of [net.Listen].
type ListenFunc func(network, address string) (net.Listener, error)

// Sim runs simulated machines and the clusters that they form. It is safe for concurrent use.
type Sim struct {
	log    *slog.Logger
	timing Timing
	listen ListenFunc
	dir    stateDir
	meta   state.CoreState

	networked bool

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu       sync.Mutex
	closed   bool
	machines map[netip.Addr]*Machine
	clusters map[string]*cluster
}

// New starts a simulator. It restores the machines in opts.Dir and boots those that were on.
func New(opts Options) (*Sim, error) {
	if opts.Logger == nil {
		opts.Logger = slog.New(slog.DiscardHandler)
	}
	if opts.Listen == nil {
		opts.Listen = net.Listen
	}
	meta, err := sharedMeta()
	if err != nil {
		return nil, fmt.Errorf("register Talos resource types: %w", err)
	}
	dir := stateDir(opts.Dir)
	records, err := loadAll[record](dir, machinesDir)
	if err != nil {
		return nil, fmt.Errorf("load simulated machines: %w", err)
	}
	clusters, err := loadAll[clusterRecord](dir, clustersDir)
	if err != nil {
		return nil, fmt.Errorf("load simulated clusters: %w", err)
	}
	s := &Sim{
		log:       opts.Logger,
		timing:    cmp.Or(opts.Timing, Demo),
		listen:    opts.Listen,
		dir:       dir,
		meta:      meta,
		networked: opts.Networked,
		machines:  map[netip.Addr]*Machine{},
		clusters:  map[string]*cluster{},
	}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	for _, c := range clusters {
		s.clusters[c.ID] = newCluster(s, c)
	}
	for _, r := range records {
		if _, err := s.start(r, false); err != nil {
			s.Close()
			return nil, err
		}
	}
	return s, nil
}

// Add creates a machine and powers it on. Without user data, it enters maintenance mode after
// Timing.Boot.
func (s *Sim) Add(spec MachineSpec) (*Machine, error) {
	allowed := spec.Address.IsLoopback() || s.networked
	if !spec.Address.Is4() || !allowed {
		return nil, fmt.Errorf("simulated machine address %q must be in 127.0.0.0/8", spec.Address)
	}
	r, err := newRecord(spec)
	if err != nil {
		return nil, err
	}
	return s.start(r, true)
}

// start runs a machine. It saves the record only if it is new, so that existing machines can start
// even when the disk is full.
func (s *Sim) start(r *record, isNew bool) (*Machine, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, ErrClosed
	}
	if _, ok := s.machines[r.Address]; ok {
		return nil, fmt.Errorf("%s: %w", r.Address, ErrExists)
	}
	m, err := newMachine(s, r)
	if err != nil {
		return nil, err
	}
	if isNew {
		if err := m.save(); err != nil {
			return nil, fmt.Errorf("save machine %s: %w", r.Address, err)
		}
	}
	s.machines[r.Address] = m
	s.wg.Go(m.run)
	return m, nil
}

// Remove powers a machine off and deletes its disk.
func (s *Sim) Remove(addr netip.Addr) error {
	s.mu.Lock()
	m, ok := s.machines[addr]
	delete(s.machines, addr)
	s.mu.Unlock()
	if !ok {
		return fmt.Errorf("no machine at %s", addr)
	}
	m.destroy()
	s.discardOrphans()
	return s.dir.remove(machinesDir, addr.String())
}

// discardOrphans deletes the data of the clusters that are no longer on any disk.
func (s *Sim) discardOrphans() {
	s.mu.Lock()
	clusters := slices.Collect(maps.Values(s.clusters))
	s.mu.Unlock()
	for _, c := range clusters {
		c.discardIfOrphaned()
	}
}

// Machine returns the machine whose lease is addr, or nil.
func (s *Sim) Machine(addr netip.Addr) *Machine {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.machines[addr]
}

// Machines returns all machines, sorted by address.
func (s *Sim) Machines() []*Machine {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.SortedFunc(maps.Values(s.machines), func(a, b *Machine) int { return a.Address().Compare(b.Address()) })
}

// Close stops all machines and waits for them to exit. It keeps the persisted state.
func (s *Sim) Close() error {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	s.cancel()
	s.wg.Wait()
	return nil
}

// cluster returns the cluster with the given [clusterID], creating it if necessary.
func (s *Sim) cluster(id string) *cluster {
	s.mu.Lock()
	defer s.mu.Unlock()
	c, ok := s.clusters[id]
	if !ok {
		c = newCluster(s, &clusterRecord{ID: id})
		s.clusters[id] = c
	}
	return c
}
