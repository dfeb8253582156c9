// Package atlastest simulates the hosts of a region in memory.
//
// A [Host] speaks the Metal API without sockets or goroutines, so it works in virtual time. Like
// metald, it responds to a mutation before applying it. The work that is due is done whenever a host
// is called or inspected.
package atlastest

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

// Region is a store and a set of simulated hosts. Its methods are safe for concurrent use. Those
// that return no error fail the test instead.
type Region struct {
	Store store.Store
	// Delay is how long hosts take to apply a change to a VM. MigrationTime is how long a migration
	// or the move of a volume copies (default 3 s). Set them before hosts are called.
	Delay, MigrationTime time.Duration
	// RequireGrants makes the source of a migration verify its grant with the keys of the last sync.
	RequireGrants bool
	// DiscardSyncs makes hosts drop sync requests to save memory. [Host.LastSync] and RequireGrants
	// then do not work.
	DiscardSyncs bool

	t testing.TB

	mu     sync.Mutex // guards the following, and the state of all hosts
	hosts  map[string]*Host
	active []*migration
	ceph   cephCluster
	// elected is keyed by the ID of a load balancer.
	elected map[string]activeInstance
}

// Kinds returns the stored kinds that the controllers of a region share.
func Kinds() []store.Kind {
	return []store.Kind{
		atlas.Hosts.Kind, atlas.VMs.Kind, atlas.Images.Kind, atlas.Snapshots.Kind,
		atlas.AddressPools.Kind, atlas.ReservedAddresses.Kind, atlas.Migrations.Kind, atlas.HostEvidence.Kind, differences.Type.Kind,
		atlas.Volumes.Kind, atlas.StoragePools.Kind, atlas.Backups.Kind, atlas.BackupPolicies.Kind, atlas.Restores.Kind, atlas.Networks.Kind,
		atlas.LoadBalancers.Kind, atlas.Fences.Kind,
	}
}

// NewRegion returns a region without hosts. Its store has [Kinds], and extra.
func NewRegion(t testing.TB, extra ...store.Kind) *Region {
	t.Helper()
	return NewRegionIn(t, testkit.Store(t, append(Kinds(), extra...)...))
}

// NewRegionIn is like [NewRegion], but uses an existing store, such as a server's.
func NewRegionIn(t testing.TB, s store.Store) *Region {
	return &Region{
		Store: s, MigrationTime: 3 * time.Second, t: t, hosts: map[string]*Host{}, elected: map[string]activeInstance{},
		ceph: newCephCluster(),
	}
}

// Capacity returns the capacity of a host with 8 CPUs, 1 TiB of disk and room for 100 VMs.
func Capacity(memoryMiB int64) atlasv1.Allocation {
	return atlasv1.Allocation{CPUMillicores: 8000, MemoryMiB: memoryMiB, DiskMiB: 1 << 20, VirtualMachines: 100}
}

// NewHost starts a simulated host that the store does not know.
func (r *Region) NewHost(name string, capacity atlasv1.Allocation) *Host {
	r.mu.Lock()
	defer r.mu.Unlock()
	n, key := len(r.hosts)+1, sha256.Sum256([]byte(name))
	h := &Host{
		Name: name,
		Registration: atlasv1.Registration{
			Address: netip.AddrFrom4([4]byte{172, 16, byte(n >> 8), byte(n)}), APIPort: 9000, CoordinationPort: 9001, MeshPort: 51820,
			MeshPublicKey: base64.StdEncoding.EncodeToString(key[:]), Architecture: "amd64", ServerURL: "https://server.test",
		},
		region: r, capacity: capacity, startedAt: time.Now(), mux: http.NewServeMux(),
		vms: map[string]*machine{}, migrations: map[string]*migration{}, sources: map[string]*migration{}, fences: map[string]fence{},
		volumes: map[string]*volume{}, features: Features(), keys: map[keyID]metalv1.StorageKeySpec{}, sessions: map[keyID]*session{},
	}
	h.storageAddress = h.Registration.Address
	h.route()
	r.hosts[name] = h
	return h
}

// AddHost starts a simulated host and stores it as Ready, after applying edits.
func (r *Region) AddHost(name string, capacity atlasv1.Allocation, edits ...func(*atlas.Host)) *Host {
	r.t.Helper()
	h := r.NewHost(name, capacity)
	host := &atlas.Host{Name: name, Labels: map[string]string{atlasv1.LabelHost: name}}
	host.Status = atlasv1.HostStatus{Readiness: ready(), Registration: h.Registration, Capacity: capacity, Features: Features()}
	create(r, atlas.Hosts, host, edits)
	return h
}

// Rejoin stores a simulated host that was removed, as a join does.
func (r *Region) Rejoin(name string) {
	r.t.Helper()
	host := &atlas.Host{Name: name, Labels: map[string]string{atlasv1.LabelHost: name}}
	host.Status.Registration = r.Host(name).Registration
	host.Status.RegisteredAt = time.Now().Add(2 * time.Second)
	atlas.SetCondition(&host.Status.Readiness, meta.ConditionReady, false, "Joining", "")
	r.Update(func(tx store.Tx) error {
		if err := errors.Join(atlas.RequireFenceCheck(tx, &host.Status), atlas.Hosts.Create(tx, host)); err != nil {
			return err
		}
		return atlas.SaveHost(tx, host)
	})
}

// Host returns the simulated host with the given name, or nil.
func (r *Region) Host(name string) *Host {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.hosts[name]
}

// Hosts returns the simulated hosts, sorted by name.
func (r *Region) Hosts() []*Host {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.SortedFunc(maps.Values(r.hosts), func(a, b *Host) int { return cmp.Compare(a.Name, b.Name) })
}

// Connect is an [atlas.Connect]. A host that is not simulated is unreachable.
func (r *Region) Connect(host *atlas.Host) *metal.Client {
	return metal.New("https://"+host.Name, &http.Client{Transport: r.Host(host.Name)})
}

func ready() meta.Readiness {
	r := meta.Readiness{ObservedGeneration: 1}
	atlas.SetCondition(&r, meta.ConditionReady, true, "", "")
	return r
}

func create[S, T any](r *Region, kind store.Type[S, T], obj *store.Resource[S, T], edits []func(*store.Resource[S, T])) {
	r.t.Helper()
	for _, edit := range edits {
		edit(obj)
	}
	r.Update(func(tx store.Tx) error { return kind.Create(tx, obj) })
}

// AddImage stores a Ready amd64 image, after applying edits. Its file is in no blob store.
func (r *Region) AddImage(name string, edits ...func(*atlas.Image)) *atlas.Image {
	r.t.Helper()
	boot := atlasv1.Boot{Architecture: "amd64"}
	image := &atlas.Image{Name: name, Spec: atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}, Boot: boot}}
	image.Status = atlasv1.ImageStatus{Readiness: ready(), Content: atlasv1.Content{
		Boot: boot, DiskMiB: 64, Files: map[string]atlasv1.File{atlasv1.FileRootFS: {SHA256: digest(name), SizeBytes: 64 << 20}},
	}}
	create(r, atlas.Images, image, edits)
	return image
}

func digest(s string) string { return fmt.Sprintf("%x", sha256.Sum256([]byte(s))) }

// AddVM stores a VM with the default size and the image "debian", after applying edits. If host is
// empty, the VM is Pending. Otherwise it is Ready, holds a reservation and exists on that host.
func (r *Region) AddVM(name, host string, edits ...func(*atlas.VM)) *atlas.VM {
	r.t.Helper()
	vm := &atlas.VM{Name: name, Finalizers: []string{atlasv1.Finalizer}}
	vm.Spec = atlasv1.VirtualMachineSpec{
		Image: "debian", CPUMillicores: 1000, MemoryMiB: 1024, DiskMiB: 10240,
		Power: atlasv1.PowerRunning, Hostname: name, Network: atlasv1.RoutedNetwork{Name: atlasv1.DefaultNetwork, Egress: "uplink"},
	}
	vm.Status.State = atlasv1.StatePending
	create(r, atlas.VMs, vm, edits)
	if host == "" {
		return vm
	}
	vm.Status.Readiness = ready()
	vm.Status.Host = host
	vm.Status.ID = atlas.MetalID(&vm.Metadata)
	vm.Status.State = atlasv1.State(strings.ToUpper(string(vm.Spec.Power[:1])) + string(vm.Spec.Power[1:]))
	atlas.Reserve(vm, host, vm.Spec.Resources)
	r.Host(host).Seed(vm.Status.ID, metalSpec(vm))
	r.Update(func(tx store.Tx) error { return atlas.SaveVM(tx, vm) })
	return vm
}

// Update runs f in a transaction.
func (r *Region) Update(f func(store.Tx) error) {
	r.t.Helper()
	if err := r.Store.Update(context.Background(), f); err != nil {
		r.t.Fatal(err)
	}
}

// View calls f with a snapshot of the store.
func (r *Region) View(f func(store.Reader) error) {
	r.t.Helper()
	if err := r.Store.View(context.Background(), f); err != nil {
		r.t.Fatal(err)
	}
}

// Revision returns the store's revision, which changes only when something is written.
func (r *Region) Revision() (revision int64) {
	r.t.Helper()
	r.View(func(v store.Reader) error {
		revision = v.Revision()
		return nil
	})
	return revision
}

// Get returns a stored object, or nil if it does not exist.
func Get[S, T any](r *Region, kind store.Type[S, T], name string) *store.Resource[S, T] {
	r.t.Helper()
	if found := list(r, kind, store.Query{Name: name}); len(found) > 0 {
		return found[0]
	}
	return nil
}

// List returns the stored objects of a kind, sorted by name.
func List[S, T any](r *Region, kind store.Type[S, T]) []*store.Resource[S, T] {
	r.t.Helper()
	return list(r, kind, store.Query{})
}

func list[S, T any](r *Region, kind store.Type[S, T], q store.Query) (all []*store.Resource[S, T]) {
	r.t.Helper()
	r.View(func(v store.Reader) (err error) {
		all, _, err = kind.List(v, q)
		return err
	})
	return all
}

// Edit changes a stored object, without validation or accounting.
func Edit[S, T any](r *Region, kind store.Type[S, T], name string, edit func(*store.Resource[S, T])) {
	r.t.Helper()
	r.Update(func(tx store.Tx) error {
		obj, err := kind.Get(tx, name)
		if err != nil {
			return err
		}
		edit(obj)
		return kind.Update(tx, obj)
	})
}

// TryUpdate reads an object, edits it and writes it back through its definition, as a client does. It starts over if a
// controller has changed the object in between.
func TryUpdate[S, T any](r *Region, kind *resource.Definition[S, T], req resource.Request, edit func(*meta.Resource[S, T])) error {
	for {
		obj, err := kind.Read(r.t.Context(), r.Store, req.Ref)
		if err != nil {
			return err
		}
		edit(&obj)
		if _, err := kind.Update(r.t.Context(), r.Store, req, &obj); !errors.Is(err, store.ErrConflict) {
			return err
		}
	}
}

// Run creates a manager, passes it to each add function (typically a controller's Add method) and runs
// it until the test ends or stop is called. stop waits for the manager to exit.
func (r *Region) Run(add ...func(*reconcile.Manager) error) (stop func()) {
	r.t.Helper()
	m := reconcile.New(r.Store, nil, nil)
	for _, f := range add {
		if err := f(m); err != nil {
			r.t.Fatal(err)
		}
	}
	return testkit.Run(r.t, m.Run)
}
