package atlas_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/failover"
	"freehold.dev/freehold/internal/atlas/hosts"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var chaosSeed = flag.Uint64("chaos.seed", 0, "run TestChaos with only this seed")

// TestChaos runs the controllers of hosts, VMs, migrations and drains together, under random
// requests, host outages, lost responses and restarts. A seed fixes the actions, but not the delays
// or how the controllers interleave.
func TestChaos(t *testing.T) {
	seeds := []uint64{1, 2}
	for !testing.Short() && len(seeds) < 30 {
		seeds = append(seeds, rand.Uint64())
	}
	if *chaosSeed != 0 {
		seeds = []uint64{*chaosSeed}
	}
	for _, seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				c := newChaos(t, seed)
				for range 120 {
					c.act()
					<-time.After(time.Duration(pick(c, 0, 0, 50, 300, 1000, 3000)) * time.Millisecond)
					c.checkSafety()
				}
				c.heal()
				c.await("the region settles", c.unsettled)
				c.checkRest()
				for _, vm := range atlastest.List(c.Region, atlas.VMs) {
					c.delete(vm.Name)
				}
				c.await("nothing is left", c.leaks)
			})
		})
	}
}

var (
	vmKind        = vms.Definition(addresses.DefaultMesh)
	migrationKind = migrations.Definition()
	hostNames     = []string{"h1", "h2", "h3"}
)

// ownedBy is the annotation that says why a VM must not be deleted directly.
const ownedBy = "owned-by"

type chaos struct {
	*atlastest.Region
	t    *testing.T
	rand *rand.Rand
	// stop stops the controllers.
	stop func()
	// blobs is empty unless the test needs a blob store.
	blobs blob.Dir
	// installation, if set, replaces the ID with which the server names its Ceph users.
	installation string
	// editFailover, if set, changes the configuration of the failover controller.
	editFailover func(*failover.Config)
	// stepDowns counts how often the server has asked that another replica lead.
	stepDowns atomic.Int32
}

func pick[V any](c *chaos, values ...V) V { return values[c.rand.IntN(len(values))] }

func newChaos(t *testing.T, seed uint64) *chaos { return newChaosIn(t, seed, atlastest.NewRegion(t)) }

func newChaosIn(t *testing.T, seed uint64, region *atlastest.Region) *chaos {
	c := &chaos{Region: region, t: t, rand: rand.New(rand.NewPCG(seed, 0))}
	c.Delay, c.MigrationTime, c.RequireGrants = pick(c, 0, 400*time.Millisecond), time.Second, true
	c.AddImage("debian")
	for _, name := range hostNames {
		c.AddHost(name, atlastest.Capacity(4096))
	}
	pool := &atlasv1.AddressPool{Metadata: meta.Metadata{Name: "lan"}, Spec: atlasv1.AddressPoolSpec{Ranges: []string{"192.0.2.1-192.0.2.5"}}}
	if _, err := addresses.Pools(addresses.DefaultMesh).Create(t.Context(), c.Store, resource.Request{}, pool); err != nil {
		t.Fatal(err)
	}
	c.start()
	return c
}

// slowLink delays requests and responses, so that controllers act on stale ones and are stopped in
// the middle of calls.
type slowLink struct{ host *atlastest.Host }

func (l slowLink) RoundTrip(req *http.Request) (*http.Response, error) {
	delay := func() {
		select {
		case <-time.After(time.Duration(rand.N(20_000)*rand.N(6)*rand.N(6)) * time.Microsecond):
		case <-req.Context().Done():
		}
	}
	delay()
	defer delay()
	return l.host.RoundTrip(req)
}

func (c *chaos) connect(h *atlas.Host) *metal.Client {
	return metal.New("https://"+h.Name, &http.Client{Transport: slowLink{c.Host(h.Name)}})
}

func (c *chaos) start() {
	signer := metal.Signer{KeyID: "test", Key: ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))}
	storage := c.poolController()
	machines := vms.New(vms.Config{
		Store: c.Store, Connect: c.connect, Mesh: addresses.DefaultMesh, ImageSpec: images.New(images.Config{}).ImageSpec, Erase: storage.Erase,
		KeyHolders: storage.KeyHolders,
		Ownership: func(_ context.Context, _ store.Reader, vm *atlas.VM) (string, error) {
			return vm.Annotations[ownedBy], nil
		},
	})
	mover := migrations.New(migrations.Config{Store: c.Store, Connect: c.connect, Signer: signer, Informed: func() bool { return true }, Hold: machines.Hold})
	disks := volumes.New(volumes.Config{Store: c.Store, Connect: c.connect, Hold: machines.Hold, Erase: storage.Erase})
	syncer := hosts.NewSyncer(hosts.Config{
		Store: c.Store, Connect: c.connect, Logger: slog.New(slog.DiscardHandler),
		Mesh: addresses.DefaultMesh, TrustedKey: signer.TrustedKey(), Observe: machines.Observe, ObserveVolumes: disks.Observe,
	})
	stopManager := c.Run(append(c.dataControllers(machines, syncer.Informed), c.failoverController(storage).Add, machines.Add, mover.Add, disks.Add, storage.Add, syncer.Add)...)
	ctx, cancel := context.WithCancel(c.t.Context())
	var done sync.WaitGroup
	done.Go(func() {
		if err := syncer.Run(ctx); err != nil && ctx.Err() == nil {
			c.t.Error(err)
		}
	})
	c.stop = func() { cancel(); stopManager(); done.Wait() }
	c.t.Cleanup(c.stop)
}

func named(name string) resource.Request { return resource.Request{Name: name} }

// did logs an action. The server may refuse it, but must not fail.
func (c *chaos) did(err error, action ...any) {
	c.t.Helper()
	c.t.Log(time.Now().Format("04:05.000"), action, err)
	_, refused := errors.AsType[*rest.Problem](err)
	if err != nil && !refused && rest.StoreProblem(err) == nil {
		c.t.Fatal(err)
	}
}

func (c *chaos) delete(name string) {
	_, err := vmKind.Delete(c.t.Context(), c.Store, named(name))
	c.did(err, "delete", name)
}

func (c *chaos) update(name, what string, edit func(*atlasv1.VirtualMachineSpec)) {
	vm, err := vmKind.Read(c.t.Context(), c.Store, resource.Ref{Name: name})
	if err == nil {
		edit(&vm.Spec)
		_, err = vmKind.Update(c.t.Context(), c.Store, named(name), &vm)
	}
	c.did(err, what, name, vm.Spec.Resources, vm.Spec.Power)
}

// act takes one random action.
func (c *chaos) act() {
	ctx, name, host := c.t.Context(), fmt.Sprint("vm", c.rand.IntN(8)), c.Host(pick(c, hostNames...))
	switch n := c.rand.IntN(100); {
	case n < 25:
		vm := &atlasv1.VirtualMachine{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.VirtualMachineSpec{
			Image: "debian", Resources: atlasv1.Resources{MemoryMiB: pick[int64](c, 512, 1024, 2048)},
			Network:   atlasv1.RoutedNetwork{Name: pick(c, "a", "b"), AddressPool: pick(c, "lan", "lan", "none")},
			Placement: pick(c, atlasv1.Placement{}, atlasv1.Placement{}, atlasv1.Placement{Group: "g", AntiAffinity: atlasv1.AntiAffinityRequired}),
		}}
		_, err := vmKind.Create(ctx, c.Store, resource.Request{}, vm)
		c.did(err, "create", name, vm.Spec.MemoryMiB, vm.Spec.Placement.Group)
	case n < 33:
		c.delete(name)
	case n < 45:
		memory, disk := pick[int64](c, 512, 1024, 2048, 3072), pick[int64](c, 0, 1024)
		c.update(name, "resize", func(s *atlasv1.VirtualMachineSpec) { s.MemoryMiB, s.DiskMiB = memory, s.DiskMiB+disk })
	case n < 50:
		power := pick(c, atlasv1.PowerRunning, atlasv1.PowerStopped, atlasv1.PowerPaused)
		c.update(name, "power", func(s *atlasv1.VirtualMachineSpec) { s.Power = power })
	case n < 53:
		c.update(name, "restart", func(s *atlasv1.VirtualMachineSpec) { s.Restarts++ })
	case n < 68:
		m := &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: name, Host: pick(c, "", host.Name), Mode: pick(c, "", "cold")}}
		_, err := migrationKind.Create(ctx, c.Store, resource.Request{}, m)
		c.did(err, "migrate", m.Spec)
	case n < 73:
		for _, m := range atlastest.List(c.Region, atlas.Migrations) {
			if !m.Status.Phase.Done() {
				_, err := migrationKind.Delete(ctx, c.Store, named(m.Name))
				c.did(err, "cancel", m.Name)
			}
		}
	case n < 79:
		drained := pick(c, "", host.Name)
		c.drain(drained)
		c.did(nil, "drain only", drained)
	case n < 86:
		down := pick(c, "", host.Name)
		for _, h := range c.Hosts() {
			h.SetDown(h.Name == down)
		}
		c.did(nil, "take down only", down)
		<-time.After(pick(c, 0, 0, 0, 25*time.Second))
	case n < 93:
		host.LoseResponses(1 + c.rand.IntN(3))
		c.did(nil, "lose responses of", host.Name)
	case n < 95:
		fault := pick(c, nil, &metalv1.Fault{Code: metalv1.CodeInternal, Message: "injected"})
		host.FailMigrations(fault)
		c.did(nil, "fail migrations to", host.Name, fault)
	default:
		c.stop()
		c.start()
		c.did(nil, "restart the server")
	}
}

func (c *chaos) drain(only string) {
	for _, name := range hostNames {
		atlastest.Edit(c.Region, atlas.Hosts, name, func(h *atlas.Host) { h.Spec.Drain = name == only })
	}
}

func (c *chaos) heal() {
	c.drain("")
	for _, h := range c.Hosts() {
		h.SetDown(false)
		h.LoseResponses(0)
		h.FailMigrations(nil)
	}
}

// checkSafety checks what must hold at every moment.
func (c *chaos) checkSafety() {
	c.t.Helper()
	c.View(func(r store.Reader) error {
		all, _, err := atlas.VMs.List(r, store.Query{})
		stored, _, hostsErr := atlas.Hosts.List(r, store.Query{})
		held, owners := map[string]atlasv1.Resources{}, map[any]string{}
		own := func(what any, vm string) {
			if owners[what] != "" {
				c.t.Errorf("%s and %s share %v", owners[what], vm, what)
			}
			owners[what] = vm
		}
		for _, vm := range all {
			for _, res := range vm.Status.Reservations {
				if held[res.Host] = held[res.Host].Add(res.Resources); vm.Spec.Placement.Group != "" {
					own(res.Host, vm.Name)
				}
			}
			for _, a := range []netip.Addr{vm.Status.MeshIPv4, vm.Status.PublicIPv4} {
				if a.IsValid() {
					own(a, vm.Name)
				}
			}
			if vm.Status.State == atlasv1.StateLost {
				c.t.Errorf("%s is lost: %+v", vm.Name, vm.Status)
			}
		}
		for _, h := range stored {
			if s := h.Status; len(s.UnknownVMs) > 0 || s.Allocated.Resources != held[h.Name] || s.Allocated.MemoryMiB > s.Capacity.MemoryMiB {
				c.t.Errorf("%s has allocated %v of %v; its VMs hold %v, and it has the unknown VMs %v", h.Name, s.Allocated, s.Capacity, held[h.Name], s.UnknownVMs)
			}
		}
		return errors.Join(err, hostsErr)
	})
	unlocked := map[string]int{}
	for _, h := range c.Hosts() {
		for _, vm := range h.VMs() {
			if vm.Migration == nil {
				unlocked[vm.ID]++
			}
			if unlocked[vm.ID] > 1 || vm.Observed.Error != nil {
				c.t.Errorf("%s has a second copy of %s, or cannot run it: %v", h.Name, vm.ID, vm.Observed.Error)
			}
		}
	}
	if c.t.Failed() {
		c.t.FailNow()
	}
}

// await waits until problems returns none.
func (c *chaos) await(what string, problems func() []string) {
	c.t.Helper()
	// A failed migration delays a resize by ten minutes.
	for deadline := time.Now().Add(15 * time.Minute); len(problems()) > 0; <-time.After(5 * time.Second) {
		if c.checkSafety(); time.Now().After(deadline) {
			c.t.Fatalf("timed out waiting until %s: %q", what, problems())
		}
	}
}

// unsettled describes what differs between the store and the hosts, or is still in progress.
func (c *chaos) unsettled() (problems []string) {
	addf := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	for _, m := range atlastest.List(c.Region, atlas.Migrations) {
		// A Pending migration may be waiting for room.
		if phase := m.Status.Phase; m.Deleting() || !phase.Done() && phase != atlasv1.MigrationPending {
			addf("migration %s: %+v", m.Name, m.Status)
		}
	}
	all, placed := atlastest.List(c.Region, atlas.VMs), 0
	for _, vm := range all {
		s, ready := vm.Status, meta.FindCondition(vm.Status.Conditions, meta.ConditionReady)
		if ready == nil || vm.Deleting() || s.ObservedGeneration != vm.Generation || s.Migration != "" ||
			ready.Status != meta.ConditionTrue && !slices.Contains([]string{"Unschedulable", "NoAddress", "ResizeBlocked", "Migrating"}, ready.Reason) {
			addf("%s: %+v", vm.Name, s)
			continue
		}
		if s.Host == "" {
			continue
		}
		placed++
		seen := c.Host(s.Host).VM(s.ID)
		if seen == nil || seen.Migration != nil || len(s.Reservations) != 1 || s.Reservations[0].MemoryMiB < int64(seen.Desired.MemoryMiB) {
			addf("%s: %+v, and its host has %+v", vm.Name, s, seen)
			continue
		}
		d := seen.Desired
		size := atlasv1.Resources{CPUMillicores: int64(d.CPUMillicores), MemoryMiB: int64(d.MemoryMiB), DiskMiB: d.DiskMiB}
		if ready.Status == meta.ConditionTrue && (size != vm.Spec.Resources || string(seen.Observed.State) != string(vm.Spec.Power) ||
			!s.RestartRequired && size != s.Reservations[0].Resources) {
			addf("%s is Ready with %+v and %+v, but its host has %+v", vm.Name, vm.Spec, s, seen)
		}
		for _, peer := range all {
			if h := peer.Status.Host; h != "" && h != s.Host && peer.Spec.Network.Name == vm.Spec.Network.Name && c.route(h, s.MeshIPv4) != s.Host {
				addf("%s has no route to %s", h, vm.Name)
			}
		}
	}
	for _, h := range c.Hosts() {
		placed -= len(h.VMs())
	}
	if len(problems) == 0 && placed != 0 {
		addf("the hosts have %d orphans", -placed)
	}
	return problems
}

// route returns the peer to which a host sends packets for address.
func (c *chaos) route(host string, address netip.Addr) string {
	for _, peer := range c.Host(host).LastSync().WireGuardPeers {
		if slices.ContainsFunc(peer.AllowedPrefixes, func(p netip.Prefix) bool { return p.Contains(address) }) {
			return peer.Node
		}
	}
	return ""
}

// checkRest checks that the server soon stops changing the store and the hosts.
func (c *chaos) checkRest() {
	c.t.Helper()
	c.await("the region is at rest", func() (problems []string) {
		before := c.Revision()
		for _, h := range c.Hosts() {
			h.Mutations()
		}
		<-time.After(70 * time.Second)
		for _, h := range c.Hosts() {
			problems = append(problems, h.Mutations()...)
		}
		if writes := c.Revision() - before; writes > 0 {
			problems = append(problems, fmt.Sprint(writes, " writes"))
		}
		return append(problems, c.unsettled()...)
	})
}

// leaks describes what remains after all VMs have been deleted.
func (c *chaos) leaks() []string {
	problems := c.unsettled()
	if pool := atlastest.Get(c.Region, atlas.AddressPools, "lan"); pool.Status.Allocated != 0 {
		problems = append(problems, fmt.Sprint(pool.Status.Allocated, " public addresses"))
	}
	for _, m := range atlastest.List(c.Region, atlas.Migrations) {
		if !m.Status.Phase.Done() {
			problems = append(problems, "migration "+m.Name)
		}
	}
	c.View(func(r store.Reader) error {
		networks, err := r.Blobs("atlas/networks/")
		for _, n := range networks {
			problems = append(problems, n.Name)
		}
		return err
	})
	return problems
}
