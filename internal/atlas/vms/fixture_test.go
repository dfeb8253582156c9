package vms

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

type spec = atlasv1.VirtualMachineSpec

const sshKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc ada"

var definition = Definition(addresses.DefaultMesh)

// fixture is a region with the image "debian".
type fixture struct {
	*atlastest.Region
	t *testing.T
	// stop stops the controller.
	stop func()
	// report passes the hosts' reports to the controller.
	report func()
	// lateReports makes start omit the reports that hosts send at once.
	lateReports bool
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{Region: atlastest.NewRegion(t), t: t, report: func() {}}
	f.Delay = time.Second
	f.AddImage("debian")
	return f
}

// inRegion runs test in virtual time, with a running controller and hosts of 4 GiB each.
func inRegion(t *testing.T, hosts []string, test func(*testing.T, *fixture)) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		for _, name := range hosts {
			f.AddHost(name, atlastest.Capacity(4096))
		}
		f.start()
		test(t, f)
	})
}

// start starts a new controller, and passes it the hosts' reports every 10 seconds.
func (f *fixture) start() {
	c := New(Config{
		Store: f.Store, Connect: f.Connect, Mesh: addresses.DefaultMesh, ImageSpec: new(images.Service).ImageSpec,
		UserData: func(_ context.Context, vm *atlas.VM, _ *atlas.Host) ([]byte, error) {
			return []byte(vm.Spec.UserData + "agent"), nil
		},
	})
	report := func() {
		for _, h := range f.Hosts() {
			var reports []metalv1.VMReport
			for _, vm := range h.VMs() {
				reports = append(reports, metalv1.VMReport{ID: vm.ID, Generation: vm.Desired.Generation, Observed: vm.Observed, ManifestSequence: vm.ManifestSequence})
			}
			c.Observe(h.Name, reports)
		}
	}
	if f.report = report; !f.lateReports {
		report()
	}
	stop := f.Run(c.Add)
	ctx, cancel := context.WithCancel(f.t.Context())
	f.stop = func() { cancel(); stop() }
	go func() {
		for {
			select {
			case <-ctx.Done():
				return
			case <-time.After(10 * time.Second):
			}
			report()
		}
	}()
}

// AddHost adds a Ready host. Like a real one, it has reported by then.
func (f *fixture) AddHost(name string, capacity atlasv1.Allocation) *atlastest.Host {
	defer f.report()
	return f.Region.AddHost(name, capacity)
}

func (f *fixture) addPool(addressRange string) {
	f.Update(func(tx store.Tx) error {
		pool := &atlas.AddressPool{Name: "lan"}
		pool.Spec.Ranges, pool.Spec.Default = []string{addressRange}, true
		return atlas.AddressPools.Create(tx, pool)
	})
}

func (f *fixture) tryCreate(name string, edits ...func(*spec)) error {
	in := &atlasv1.VirtualMachine{Metadata: meta.Metadata{Name: name}, Spec: spec{Image: "debian"}}
	for _, edit := range edits {
		edit(&in.Spec)
	}
	_, err := definition.Create(f.t.Context(), f.Store, resource.Request{}, in)
	return err
}

func (f *fixture) create(name string, edits ...func(*spec)) {
	f.t.Helper()
	f.must(f.tryCreate(name, edits...))
}

// tryUpdate reads a VM with the view role, edits it and writes it back.
func (f *fixture) tryUpdate(name string, edit func(*spec)) error {
	req := resource.Request{Name: name}
	return atlastest.TryUpdate(f.Region, definition, req, func(in *atlasv1.VirtualMachine) { edit(&in.Spec) })
}

func (f *fixture) update(name string, edit func(*spec)) {
	f.t.Helper()
	f.must(f.tryUpdate(name, edit))
}

func (f *fixture) delete(name string) {
	f.t.Helper()
	_, err := definition.Delete(f.t.Context(), f.Store, resource.Request{Name: name})
	f.must(err)
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) vm(name string) *atlas.VM { return atlastest.Get(f.Region, atlas.VMs, name) }

func (f *fixture) await(name, what string, ok func(*atlas.VM) bool) *atlas.VM {
	f.t.Helper()
	return wait.Within(f.t, 3*time.Minute, name+" "+what, func() (*atlas.VM, bool) {
		vm := f.vm(name)
		return vm, vm != nil && vm.Status.ObservedGeneration == vm.Generation && ok(vm)
	})
}

func (f *fixture) ready(name string) *atlas.VM {
	f.t.Helper()
	return f.await(name, "is ready", func(vm *atlas.VM) bool { return atlas.IsTrue(vm.Status.Readiness, meta.ConditionReady) })
}

// reason waits until the Ready condition has a reason, and a message that contains text.
func (f *fixture) reason(name, reason, text string) *atlas.VM {
	f.t.Helper()
	return f.await(name, "has the reason "+reason+" and says "+text, func(vm *atlas.VM) bool {
		c := meta.FindCondition(vm.Status.Conditions, meta.ConditionReady)
		return c != nil && c.Reason == reason && strings.Contains(c.Message, text)
	})
}

func (f *fixture) gone(name string) {
	f.t.Helper()
	wait.Within(f.t, 3*time.Minute, name+" is gone", func() (*atlas.VM, bool) { vm := f.vm(name); return vm, vm == nil })
}

func (f *fixture) setReady(host string, ready bool) {
	f.Host(host).SetDown(!ready)
	atlastest.Edit(f.Region, atlas.Hosts, host, func(h *atlas.Host) {
		atlas.SetCondition(&h.Status.Readiness, meta.ConditionReady, ready, "", "")
	})
}

func (f *fixture) removeHost(name string) {
	f.Update(func(tx store.Tx) error {
		_, err := tx.Delete(atlas.Hosts.Kind.Name, name, 0)
		return err
	})
}

// atRest checks that five minutes pass without a write to the store or a change to a host.
func (f *fixture) atRest() {
	f.t.Helper()
	<-time.After(time.Second)
	for _, h := range f.Hosts() {
		h.Mutations()
	}
	before := f.Revision()
	<-time.After(5 * time.Minute)
	if writes := f.Revision() - before; writes != 0 {
		f.t.Errorf("%d writes at rest", writes)
	}
	for _, h := range f.Hosts() {
		if requests := h.Mutations(); len(requests) > 0 {
			f.t.Errorf("host %s received %v at rest", h.Name, requests)
		}
	}
}

// consistent checks that the hosts have exactly the placed VMs, and that their accounts agree.
func (f *fixture) consistent() {
	f.t.Helper()
	ids, used, owners := map[string][]string{}, map[string]atlasv1.Resources{}, map[netip.Addr]string{}
	for _, vm := range atlastest.List(f.Region, atlas.VMs) {
		if s := vm.Status; s.Host != "" {
			ids[s.Host] = append(ids[s.Host], s.ID)
		}
		for _, r := range vm.Status.Reservations {
			used[r.Host] = used[r.Host].Add(r.Resources)
		}
		for _, a := range []netip.Addr{vm.Status.MeshIPv4, vm.Status.PublicIPv4} {
			if a.IsValid() && owners[a] != "" {
				f.t.Errorf("%s and %s share %s", vm.Name, owners[a], a)
			}
			owners[a] = vm.Name
		}
	}
	for _, host := range atlastest.List(f.Region, atlas.Hosts) {
		var has []string
		for _, vm := range f.Host(host.Name).VMs() {
			has = append(has, vm.ID)
		}
		if want := slices.Sorted(slices.Values(ids[host.Name])); !slices.Equal(has, want) {
			f.t.Errorf("host %s has %v, want %v", host.Name, has, want)
		}
		if s := host.Status; s.Allocated.Resources != used[host.Name] || s.Allocated.MemoryMiB > s.Capacity.MemoryMiB {
			f.t.Errorf("host %s has allocated %v of %v, and its VMs hold %v", host.Name, s.Allocated, s.Capacity, used[host.Name])
		}
	}
}

func memory(mib int64) func(*spec) { return func(s *spec) { s.MemoryMiB = mib } }

func on(host string) func(*spec) {
	return func(s *spec) { s.Placement.HostSelector = atlasv1.LabelHost + "=" + host }
}

func isStalled(vm *atlas.VM) bool { return atlas.IsTrue(vm.Status.Readiness, meta.ConditionStalled) }

func equal[V comparable](t *testing.T, what string, got, want V) {
	t.Helper()
	if got != want {
		t.Errorf("%s = %v, want %v", what, got, want)
	}
}
