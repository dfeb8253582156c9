package migrations

import (
	"crypto/ed25519"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fixture is a region with the hosts h1 and h2, which require grants, and the VM web on h1.
type fixture struct {
	*atlastest.Region
	t          *testing.T
	controller *Controller
	stop       func()
	h1, h2     *atlastest.Host
	id         string // of web
}

func run(t *testing.T, test func(*testing.T, *fixture)) {
	bubble.Test(t, func(t *testing.T) {
		f := &fixture{Region: atlastest.NewRegion(t), t: t}
		f.RequireGrants, f.MigrationTime = true, time.Second
		signer := metal.Signer{KeyID: "key", Key: ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))}
		f.controller = New(Config{
			Store: f.Store, Connect: f.Connect, Signer: signer, Informed: func() bool { return true }, Hold: func(*atlas.VM) string { return "" },
		})
		f.h1, f.h2 = f.addHost("h1", 8192), f.addHost("h2", 8192)
		f.id = f.AddVM("web", "h1").Status.ID
		f.stop = f.Run(f.controller.Add)
		test(t, f)
	})
}

func (f *fixture) restart() {
	f.stop()
	f.stop = f.Run(f.controller.Add)
}

func (f *fixture) addHost(name string, memoryMiB int64) *atlastest.Host {
	h := f.AddHost(name, atlastest.Capacity(memoryMiB))
	if _, err := h.Client().Sync(f.t.Context(), metalv1.Sync{TrustedKeys: []metalv1.TrustedKey{f.controller.Signer.TrustedKey()}}); err != nil {
		f.t.Fatal(err)
	}
	return h
}

// setDown also does what the host controller would.
func (f *fixture) setDown(h *atlastest.Host, down bool) {
	h.SetDown(down)
	f.editHost(h.Name, func(h *atlas.Host) { atlas.SetCondition(&h.Status.Readiness, meta.ConditionReady, !down, "", "") })
}

func (f *fixture) editHost(name string, edit func(*atlas.Host)) {
	atlastest.Edit(f.Region, atlas.Hosts, name, edit)
}

func (f *fixture) editVM(name string, edit func(*atlas.VM)) {
	atlastest.Edit(f.Region, atlas.VMs, name, edit)
}

func (f *fixture) vm(name string) *atlas.VM { return atlastest.Get(f.Region, atlas.VMs, name) }

func (f *fixture) migrations() []*atlas.Migration { return atlastest.List(f.Region, atlas.Migrations) }

func (f *fixture) delete(kind store.Kind, name string) {
	f.Update(func(tx store.Tx) error { _, err := tx.Delete(kind.Name, name, 0); return err })
}

func (f *fixture) create(spec atlasv1.MigrationSpec) (string, error) {
	result, err := Definition().Create(f.t.Context(), f.Store, resource.Request{}, &atlasv1.Migration{Spec: spec})
	if err != nil {
		return "", err
	}
	return result.Stored.Name, nil
}

func (f *fixture) migrate(vm, mode string) string {
	f.t.Helper()
	name, err := f.create(atlasv1.MigrationSpec{VirtualMachine: vm, Mode: mode})
	if err != nil {
		f.t.Fatal(err)
	}
	return name
}

const waitTimeout = 20 * time.Minute

// await returns a migration once it is in phase and its message contains text.
func (f *fixture) await(name string, phase atlasv1.MigrationPhase, text string) *atlas.Migration {
	f.t.Helper()
	return wait.Within(f.t, waitTimeout, string(phase)+": "+text, func() (*atlas.Migration, bool) {
		m := atlastest.Get(f.Region, atlas.Migrations, name)
		return m, m != nil && m.Status.Phase == phase && strings.Contains(message(m), text)
	})
}

// awaitCopy returns a migration once its destination has locked the VM.
func (f *fixture) awaitCopy(name string) *atlas.Migration {
	f.t.Helper()
	return wait.Within(f.t, waitTimeout, "the copy begins", func() (*atlas.Migration, bool) {
		m := atlastest.Get(f.Region, atlas.Migrations, name)
		if m.Status.Destination == "" {
			return m, false
		}
		seen := f.Host(m.Status.Destination).Migration(m.Status.ID)
		return m, seen != nil && seen.Phase == metalv1.MigrationCopying
	})
}

func (f *fixture) awaitRemoval(name string) {
	f.t.Helper()
	wait.Within(f.t, waitTimeout, "the migration is removed", func() (*atlas.Migration, bool) {
		m := atlastest.Get(f.Region, atlas.Migrations, name)
		return m, m == nil
	})
}

// wantSettled checks that a VM is on host, and that nothing of it is on other hosts that the store has.
func (f *fixture) wantSettled(name, host string) {
	f.t.Helper()
	s := f.vm(name).Status
	if s.Host != host || s.Migration != "" || len(s.Reservations) != 1 || s.Reservations[0].Host != host {
		f.t.Errorf("VM %s: host %q, migration %q, reservations %v; want only %s", name, s.Host, s.Migration, s.Reservations, host)
	}
	for _, h := range atlastest.List(f.Region, atlas.Hosts) {
		vm := f.Host(h.Name).VM(s.ID)
		if (vm != nil) != (h.Name == host) || vm != nil && vm.Migration != nil {
			f.t.Errorf("host %s has %+v; want an unlocked VM %s only on %s", h.Name, vm, name, host)
		}
		if n := len(f.Host(h.Name).VMs()); !f.anyMoving() && int(h.Status.Allocated.VirtualMachines) != n {
			f.t.Errorf("host %s has %d VMs, but an allocation of %+v", h.Name, n, h.Status.Allocated)
		}
	}
}

func (f *fixture) anyMoving() bool { return slices.ContainsFunc(f.migrations(), active) }

// wantQuiet checks that nothing is written for a while.
func (f *fixture) wantQuiet() {
	f.t.Helper()
	<-time.After(2 * progressInterval)
	before := f.Revision()
	<-time.After(10 * time.Second)
	if after := f.Revision(); after != before {
		f.t.Errorf("%d writes at rest", after-before)
	}
}
