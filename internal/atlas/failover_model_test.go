package atlas_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/failover"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var (
	failoverSeed  = flag.Uint64("failover.seed", 0, "run TestFailoverModel with only this seed")
	failoverSeeds = flag.Int("failover.seeds", 30, "the number of seeds of TestFailoverModel without -short")
)

// TestFailoverModel runs all controllers under random requests, losses and returns of hosts, faults of Ceph and kills of
// the server. The simulated guests detect any write of a stale copy. A seed fixes the actions, but not the delays or how
// the controllers interleave.
func TestFailoverModel(t *testing.T) {
	seeds := []uint64{1}
	for !testing.Short() && len(seeds) < *failoverSeeds {
		seeds = append(seeds, rand.Uint64())
	}
	if *failoverSeed != 0 {
		seeds = []uint64{*failoverSeed}
	}
	for _, seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				m := newModel(t, seed, atlastest.NewRegion(t))
				for range 40 {
					m.step()
				}
				m.finish()
			})
		})
	}
}

// staleWrites counts the writes of stale copies instead of failing the test.
type staleWrites struct {
	testing.TB
	count atomic.Int64
}

func (s *staleWrites) Errorf(format string, args ...any) {
	if strings.Contains(format, "wrote record") {
		s.count.Add(1)
	}
}

type withoutBlock struct{ failover.Storage }

func (withoutBlock) Block(context.Context, string, netip.Addr) error { return nil }

// withoutStaleVMs is a host that seems to have discarded all its VMs.
type withoutStaleVMs struct{}

func (withoutStaleVMs) RoundTrip(req *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	if req.URL.Path == "/v1/vms" || req.URL.Path == "/v1/volumes" {
		atlastest.WriteJSON(w, http.StatusOK, struct{}{})
	} else {
		atlastest.WriteError(w, metalv1.CodeNotFound, "not found")
	}
	return w.Result(), nil
}

func TestFailoverModelDetectsWeakerFences(t *testing.T) {
	for name, weaken := range map[string]func(*failover.Config){
		"no address is blocked": func(cfg *failover.Config) { cfg.Storage = withoutBlock{cfg.Storage} },
		"lifted before the discard": func(cfg *failover.Config) {
			cfg.Connect = func(*atlas.Host) *metal.Client {
				return metal.New("https://host", &http.Client{Transport: withoutStaleVMs{}})
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			stale := &staleWrites{}
			for seed := uint64(1); stale.count.Load() == 0; seed++ {
				if seed > 30 {
					t.Fatal("no stale copy has written")
				}
				bubble.Test(t, func(t *testing.T) {
					stale.TB = t
					m := newModel(t, seed, atlastest.NewRegion(stale))
					m.stop()
					m.editFailover = weaken
					m.start()
					for i := 0; i < 40 && stale.count.Load() == 0; i++ {
						m.act()
						m.pause()
					}
				})
			}
		})
	}
}

// model is an outage with random actions. The VMs vm0 to vm2 have spec.failover at first, and vmN may use the volume dataN,
// or at times another. Each volume contains "old".
type model struct {
	*outage
	// removed is the host that is not in the database, or "". everRemoved is set once there has been one.
	removed     string
	everRemoved bool
}

const modelVMs = 4

func newModel(t *testing.T, seed uint64, region *atlastest.Region) *model {
	m := &model{outage: newOutage(&history{chaos: newChaosIn(t, seed, region)})}
	m.MigrationTime = pick(m.chaos, time.Second, 10*time.Second)
	m.addCeph("other")
	for i := range modelVMs {
		m.addShared(fmt.Sprint("data", i))
		m.must(m.tryCreateVM(i))
	}
	for i := range modelVMs {
		m.write(m.ready(fmt.Sprint("vm", i)).Name, "old")
	}
	<-time.After(time.Second) // the data reaches Ceph
	return m
}

func volumeOf(i int) []atlasv1.VolumeAttachment {
	return []atlasv1.VolumeAttachment{{Name: fmt.Sprint("data", i)}}
}

func (m *model) tryCreateVM(i int) error {
	return m.tryCreate(fmt.Sprint("vm", i), inCeph, func(vm *atlasv1.VirtualMachine) {
		vm.Spec.Failover = i < modelVMs-1
		vm.Spec.MemoryMiB = pick[int64](m.chaos, 1024, 2048)
		vm.Spec.Volumes = volumeOf(i)
	})
}

func (m *model) step() {
	m.act()
	m.pause()
	m.checkInvariants()
}

// pause lets time pass. It often ends in the middle of a failover.
func (m *model) pause() {
	delay := time.Duration(pick(m.chaos, 0, 300, 1000, 3000, 10_000, 25_000, 45_000)) * time.Millisecond
	call := pick(m.chaos, "", "", "", "Record", "Block", "Evict", "Unblock")
	paused, resume := m.fencing.pause(call)
	resume()
	select {
	case <-paused:
	case <-time.After(delay):
	}
}

func (m *model) act() {
	switch n := m.rand.IntN(100); {
	case n < 42:
		m.disturbHost(m.Host(pick(m.chaos, hostNames...)))
	case n < 55:
		m.moveVolume(m.rand.IntN(modelVMs))
	case n < 85:
		m.request(m.rand.IntN(modelVMs))
	case n < 90:
		faults := pick(m.chaos, atlastest.CephFaults{}, atlastest.CephFaults{}, atlastest.CephFaults{Down: true}, atlastest.CephFaults{IgnoreBlocks: true})
		m.SetCephFaults(faults)
		m.did(nil, "set the faults of Ceph to", faults)
	default:
		m.stop()
		m.SetCephFaults(atlastest.CephFaults{})
		m.start()
		m.did(nil, "restart the server")
	}
}

func (m *model) disturbHost(host *atlastest.Host) {
	name := host.Name
	action := pick(m.chaos, "kill", "freeze", "freeze", "isolate", "cut the server from", "cut Ceph from", "lose responses of", "remove",
		"fail launches on", "fail recoveries on", "freeze and damage the records of",
		"repair", "repair", "repair", "repair", "repair all but", "repair all but", "repair all but")
	switch action {
	case "kill":
		m.kill(name)
	case "freeze":
		m.freeze(name)
	case "isolate":
		m.isolate(name)
	case "cut the server from":
		host.Intercept(loseAll)
	case "cut Ceph from":
		host.SetCutFromCeph(true)
	case "lose responses of":
		host.LoseResponses(3)
	case "freeze and damage the records of":
		m.freeze(name)
		m.damageRecords(name)
	case "fail launches on":
		host.FailLaunches(diskFull)
		m.loseNeighborOf(name)
	case "fail recoveries on":
		host.FailRecoveries(diskFull)
		m.loseNeighborOf(name)
	case "remove":
		if !m.canRemove(host) {
			return
		}
		m.removeHost(name)
		m.removed = name
		m.everRemoved = true
	case "repair":
		m.bringBack(name)
	default:
		for _, other := range hostNames {
			if other != name {
				m.bringBack(other)
			}
		}
	}
	m.did(nil, action, name)
}

// loseNeighborOf kills another host and repairs the third. It returns about when a VM that has failed over to host leaves it again.
func (m *model) loseNeighborOf(host string) {
	others := slices.DeleteFunc(slices.Clone(hostNames), func(name string) bool { return name == host })
	lost := m.rand.IntN(len(others))
	m.bringBack(others[1-lost])
	m.kill(others[lost])
	m.did(nil, "kill", others[lost], "and repair", others[1-lost])
	<-time.After(95 * time.Second)
}

// damageRecords damages the records of the VMs of which the host has a complete copy. Only that host can repair them.
func (m *model) damageRecords(host string) {
	if atlastest.Get(m.Region, atlas.Fences, host) != nil {
		return // the server may already have checked them for the last time
	}
	for _, vm := range atlastest.List(m.Region, atlas.VMs) {
		s := &vm.Status
		settled := !s.StartedAt.IsZero() && s.Migration == "" && !vm.Deleting()
		failingOver := s.Failover != nil && (s.Failover.Pending || s.Failover.Starting)
		if s.Host == host && settled && !failingOver {
			m.setRecordDamaged(vm.Name, true)
		}
	}
}

func (m *model) bringBack(host string) {
	m.repair(host)
	if m.removed == host {
		m.Rejoin(host)
		m.removed = ""
	}
}

// A removed host that is not fenced off from a VM keeps whatever it had, and only an operator can resolve that if the VM
// has changed meanwhile. canRemove and isOnRemovedHost keep the model from causing this.
func (m *model) canRemove(host *atlastest.Host) bool {
	for _, vm := range atlastest.List(m.Region, atlas.VMs) {
		s := &vm.Status
		_, reserved := atlas.Reserved(vm, host.Name)
		changing := vm.Deleting() || s.ID == "" || !slices.Equal(s.Volumes, atlas.VolumeNames(&vm.Spec))
		if reserved && (changing || (s.Migration != "" && !vm.Spec.Failover)) {
			return false
		}
	}
	leavesCopy := func(v *atlas.Volume) bool {
		s := &v.Status
		committed := s.Move != nil && s.Move.Committed && s.Host == host.Name
		return committed || s.State == atlasv1.VolumeDetaching
	}
	return m.removed == "" && !slices.ContainsFunc(atlastest.List(m.Region, atlas.Volumes), leavesCopy)
}

func (m *model) isOnRemovedHost(vm *atlas.VM) bool {
	_, reserved := atlas.Reserved(vm, m.removed)
	return reserved && !atlas.AwaitsRecovery(vm)
}

func (m *model) request(i int) {
	name := fmt.Sprint("vm", i)
	switch action := pick(m.chaos, "migrate", "migrate", "migrate", "power", "volumes", "failover", "delete"); {
	case m.vm(name) == nil:
		m.did(m.tryCreateVM(i), "create", name)
	case m.isOnRemovedHost(m.vm(name)):
	case action == "migrate":
		spec := atlasv1.MigrationSpec{VirtualMachine: name, Mode: pick(m.chaos, "", "", "cold")}
		_, err := migrationKind.Create(m.t.Context(), m.Store, resource.Request{}, &atlasv1.Migration{Spec: spec})
		m.did(err, "migrate", spec, "from", m.vm(name).Status.Host)
	case action == "power":
		power := pick(m.chaos, atlasv1.PowerRunning, atlasv1.PowerStopped)
		m.update(name, "power", func(s *vmSpec) { s.Power = power })
	case action == "volumes":
		volumes := pick(m.chaos, nil, volumeOf(i))
		m.update(name, fmt.Sprint("volumes ", volumes), func(s *vmSpec) { s.Volumes = volumes })
	case action == "failover":
		enabled := pick(m.chaos, false, true, true)
		m.update(name, fmt.Sprint("failover ", enabled), func(s *vmSpec) { s.Failover = enabled })
	default:
		m.delete(name)
	}
}

// moveVolume detaches a volume, and sends it to another pool or to a random VM. It often disturbs one end of that move.
func (m *model) moveVolume(i int) {
	name := fmt.Sprint("data", i)
	setVolumes := func(vm *atlas.VM, volumes []atlasv1.VolumeAttachment) {
		if vm != nil && !m.isOnRemovedHost(vm) {
			m.update(vm.Name, fmt.Sprint("volumes ", volumes), func(s *vmSpec) { s.Volumes = volumes })
		}
	}
	await := func(reached func(*atlas.Volume) bool) *atlas.Volume {
		deadline := time.Now().Add(10 * time.Second)
		for {
			v := atlastest.Get(m.Region, atlas.Volumes, name)
			if reached(v) || time.Now().After(deadline) {
				return v
			}
			<-time.After(200 * time.Millisecond)
		}
	}
	for _, vm := range atlastest.List(m.Region, atlas.VMs) {
		if atlas.Attachment(&vm.Spec, name) != nil {
			setVolumes(vm, nil)
		}
	}
	v := volumeKind.Render(await(func(v *atlas.Volume) bool { return v.Status.VirtualMachine == "" }))
	if pool := pick(m.chaos, "", "", "ceph", "other"); pool != "" {
		v.Spec.StoragePool = pool
		_, err := volumeKind.Update(m.t.Context(), m.Store, named(name), &v)
		m.did(err, "move", name, "to", pool)
	} else {
		setVolumes(m.vm(fmt.Sprint("vm", m.rand.IntN(modelVMs))), volumeOf(i))
	}
	moving := await(atlas.VolumeInTransit)
	if !atlas.VolumeInTransit(moving) {
		return
	}
	ends := []string{moving.Status.Host}
	if move := moving.Status.Move; move != nil {
		ends = append(ends, move.Destination)
	}
	<-time.After(pick(m.chaos, 0, m.MigrationTime/2, m.MigrationTime+300*time.Millisecond))
	m.disturbHost(m.Host(pick(m.chaos, ends...)))
}

// checkInvariants checks what must hold at every moment.
func (m *model) checkInvariants() {
	m.t.Helper()
	m.View(func(r store.Reader) error {
		vms, _, vmsErr := atlas.VMs.List(r, store.Query{})
		volumes, _, volumesErr := atlas.Volumes.List(r, store.Query{})
		hosts, _, hostsErr := atlas.Hosts.List(r, store.Query{})
		fences, _, fencesErr := atlas.Fences.List(r, store.Query{})
		blocked, held := m.Blocked(), map[string]int64{}
		for _, fence := range fences {
			for _, a := range fence.Status.Addresses["ceph"] {
				if len(fence.Status.StaleVMs) > 0 && !slices.Contains(blocked, a) {
					m.t.Errorf("host %s has stale VMs, but %s is not blocked", fence.Name, a)
				}
			}
		}
		for _, vm := range vms {
			for _, reservation := range vm.Status.Reservations {
				held[reservation.Host] += reservation.MemoryMiB
			}
			if vm.Status.State == atlasv1.StateLost && !m.everRemoved {
				m.t.Errorf("%s is lost: %+v", vm.Name, vm.Status)
			}
		}
		for _, v := range volumes {
			if v.Status.State == atlasv1.VolumeLost && !m.everRemoved {
				m.t.Errorf("volume %s is lost: %+v", v.Name, v.Status)
			}
		}
		for _, h := range hosts {
			s := &h.Status
			wrong := s.Allocated.MemoryMiB != held[h.Name] || s.Allocated.MemoryMiB > s.Capacity.MemoryMiB || len(s.UnknownVMs) > 0
			if wrong && !m.everRemoved {
				m.t.Errorf("%s has allocated %v; its VMs hold %d MiB, and it has the unknown VMs %v", h.Name, s.Allocated, held[h.Name], s.UnknownVMs)
			}
		}
		return errors.Join(vmsErr, volumesErr, hostsErr, fencesErr)
	})
	if m.t.Failed() {
		m.t.FailNow()
	}
}

// finish ends all faults, and checks that the region recovers.
func (m *model) finish() {
	for _, host := range m.Hosts() {
		m.bringBack(host.Name)
		host.LoseResponses(0)
	}
	m.did(nil, "end all faults")
	m.recovers()
	m.checkInvariants()
	for _, v := range atlastest.List(m.Region, atlas.Volumes) {
		if got := m.Host(v.Status.Host).ReadVolume(v.Status.ID); got != "old" {
			m.t.Errorf("volume %s contains %q", v.Name, got)
		}
	}
}
