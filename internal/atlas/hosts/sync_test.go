package hosts

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/store"
)

func (f *fixture) config() Config {
	return Config{
		Store: f.Store, Connect: f.Connect, Logger: slog.New(slog.DiscardHandler), Mesh: testMesh,
		TrustedKey: NewSigner(f.root).TrustedKey(), RosterKeys: atlas.RecordKeys{Current: f.root.Key("roster")},
	}
}

// start runs a Syncer until the test ends or stop is called.
func (f *fixture) start(edits ...func(*Config)) (stop func()) {
	config := f.config()
	for _, edit := range edits {
		edit(&config)
	}
	ctx, cancel := context.WithCancel(f.t.Context())
	done := make(chan error, 1)
	go func() { done <- NewSyncer(config).Run(ctx) }()
	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			f.t.Errorf("Run: %v", err)
		}
	})
	f.t.Cleanup(stop)
	pass(time.Second)
	return stop
}

func (f *fixture) addHosts(names ...string) {
	for _, name := range names {
		f.AddHost(name, atlastest.Capacity(8192))
	}
}

func (f *fixture) addVM(name, host, network, address string) *atlas.VM {
	return f.AddVM(name, host, func(vm *atlas.VM) { vm.Spec.Network.Name, vm.Status.MeshIPv4 = network, netip.MustParseAddr(address) })
}

func (f *fixture) editVM(name string, edit func(*atlas.VM)) {
	f.Update(func(tx store.Tx) error {
		vm, err := atlas.VMs.Get(tx, name)
		if err != nil {
			return err
		}
		edit(vm)
		return atlas.SaveVM(tx, vm)
	})
}

func (f *fixture) removeVM(name string) {
	f.Update(func(tx store.Tx) error { _, err := tx.Delete(atlas.VMs.Kind.Name, name, 0); return err })
	f.editVM(name, func(vm *atlas.VM) { vm.Finalizers = nil })
}

func (f *fixture) wantPeers(host, want string) {
	f.t.Helper()
	var peers []string
	for _, p := range f.Host(host).LastSync().WireGuardPeers {
		peers = append(peers, p.Node+strings.ReplaceAll(fmt.Sprint(p.AllowedPrefixes), "/32", ""))
	}
	if got := strings.Join(peers, " "); got != want {
		f.t.Fatalf("peers of %s = %q, want %q", host, got, want)
	}
}

// countSyncs returns the number of configurations that a host is sent from now on.
func (f *fixture) countSyncs(host string) *atomic.Int64 {
	n := new(atomic.Int64)
	f.Host(host).Intercept(func(r *http.Request) atlastest.Fault {
		if r.Method == http.MethodPost {
			n.Add(1)
		}
		return atlastest.NoFault
	})
	return n
}

func hang(*http.Request) atlastest.Fault { return atlastest.Hang }

func TestJoinedHostBecomesReadyAndRests(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1")
		var observed atomic.Int64
		f.start(func(c *Config) { c.Observe = func(_ string, vms []metalv1.VMReport) { observed.Add(int64(len(vms))) } })
		m := f.machine("h2")
		m.SetDown(true)
		f.admit(m)
		pass(3 * time.Second)
		f.wantReady("h2", reasonJoining)
		m.SetDown(false)
		pass(retryInterval)
		f.wantReady("h2", "")
		if s := f.host("h2").Status; s.Capacity != atlastest.Capacity(8192) || s.Versions["metald"] != "test" {
			t.Errorf("status = %+v", s)
		}
		sent := f.Host("h1").LastSync()
		if p := sent.WireGuardPeers[0]; p.Endpoint != m.Registration.Address.String()+":51820" || p.PublicKey != m.Registration.MeshPublicKey || len(sent.TrustedKeys) != 1 {
			t.Errorf("sync = %+v", sent)
		}

		f.addVM("web", "h2", "a", "10.64.0.2")
		pass(time.Second)
		revision, syncs := f.Revision(), f.countSyncs("h2")
		observed.Store(0)
		pass(time.Minute)
		if syncs.Load() != 0 || observed.Load() != 12 {
			t.Errorf("in a minute: %d syncs and %d observations, want 0 and 12", syncs.Load(), observed.Load())
		}
		pass(2 * resendInterval)
		if syncs.Load() == 0 || f.Revision() != revision {
			t.Errorf("at rest: %d syncs and %d writes", syncs.Load(), f.Revision()-revision)
		}
	})
}

func TestRoutes(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1", "h2", "h3")
		f.addVM("a1", "h1", "a", "10.64.0.2")
		f.addVM("b1", "h3", "b", "10.64.16.2")
		atlastest.Edit(f.Region, atlas.Hosts, "h2", func(h *atlas.Host) { h.Status.LastPlacedAt = time.Now() }) // a2 is not its first
		f.start()
		unrelated := f.countSyncs("h3")
		f.addVM("a2", "h2", "a", "10.64.0.3")
		pass(coalesceDelay)
		f.wantPeers("h1", "h2[10.64.0.3] h3[]")
		f.wantPeers("h2", "h1[10.64.0.2] h3[]")
		f.wantPeers("h3", "h1[] h2[]")
		if unrelated.Load() != 0 {
			t.Error("a host without the network was synced")
		}

		// The destination of a migration is prepared, and the switch takes no time.
		f.editVM("a2", func(vm *atlas.VM) { atlas.Reserve(vm, "h3", vm.Spec.Resources) })
		pass(coalesceDelay)
		f.wantPeers("h3", "h1[10.64.0.2] h2[10.64.0.3]")
		f.editVM("a2", func(vm *atlas.VM) { vm.Status.Host = "h3" })
		pass(time.Millisecond)
		f.wantPeers("h1", "h2[] h3[10.64.0.3]")
		f.wantPeers("h2", "h1[10.64.0.2] h3[10.64.0.3]")
		f.wantPeers("h3", "h1[10.64.0.2] h2[]")
		f.Host("h2").Forget(atlastest.Get(f.Region, atlas.VMs, "a2").Status.ID)
		f.removeVM("a2")
		pass(coalesceDelay)
		f.wantPeers("h1", "h2[] h3[]")
		f.wantPeers("h3", "h1[] h2[]")

		// A rule that names another network needs routes in both directions.
		allow := func(prefix string) {
			f.editVM("a1", func(vm *atlas.VM) {
				vm.Spec.Network.Firewall = &atlasv1.Firewall{Egress: []atlasv1.FirewallRule{{Protocol: "any", Prefixes: []netip.Prefix{netip.MustParsePrefix(prefix)}}}}
			})
			pass(coalesceDelay)
		}
		allow("10.64.16.0/20")
		f.wantPeers("h1", "h2[] h3[10.64.16.2]")
		f.wantPeers("h3", "h1[10.64.0.2] h2[]")
		allow("0.0.0.0/0")
		f.wantPeers("h1", "h2[] h3[]")
		f.wantPeers("h3", "h1[] h2[]")
	})
}

func TestLateSyncIsRefused(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1", "h2")
		f.addVM("a1", "h1", "a", "10.64.0.2")
		f.start()
		deliver := f.Host("h1").Delay(http.MethodPost, "/v1/sync")
		f.addVM("a2", "h2", "a", "10.64.0.3")
		pass(time.Second)
		f.addVM("a3", "h2", "a", "10.64.0.4")
		pass(time.Second)
		if status := deliver(); status != http.StatusConflict {
			t.Errorf("the late sync returned %d", status)
		}
		f.wantPeers("h1", "h2[10.64.0.3 10.64.0.4]")
	})
}

// leaderStore refuses views once it is deposed, like the store of a replica.
type leaderStore struct {
	store.Store
	deposed atomic.Bool
}

func (s *leaderStore) View(ctx context.Context, f func(store.Reader) error) error {
	if s.deposed.Load() {
		return store.ErrUnavailable
	}
	return s.Store.View(ctx, f)
}

func TestFormerLeaderDoesNotSync(t *testing.T) {
	for name, act := range map[string]func(context.Context, *session){
		"routes":  func(ctx context.Context, x *session) { x.exchange(ctx, true) },
		"removal": func(ctx context.Context, x *session) { x.clearConfig(ctx) },
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, f *fixture) {
				f.addHosts("h1", "h2")
				stop := f.start()
				stop()
				config, s := f.config(), &leaderStore{Store: f.Store}
				config.Store = s
				former := &session{Syncer: NewSyncer(config), name: "h1", host: f.host("h1")}
				former.table.setHost("h1", former.host)
				f.Host("h1").Intercept(func(r *http.Request) atlastest.Fault {
					s.deposed.Store(true) // just before it sets its fence
					if r.Method == http.MethodPost {
						t.Error("the former leader sent a sync")
					}
					return atlastest.NoFault
				})
				act(t.Context(), former)
				f.wantPeers("h1", "h2[]")
			})
		})
	}
}

// slowVMs delays the watch of VMs.
type slowVMs struct{ store.Store }

func (s slowVMs) Watch(ctx context.Context, since int64, queries ...store.Query) (store.Watcher, error) {
	if queries[0].Kind == atlas.VMs.Kind.Name {
		<-time.After(time.Minute)
	}
	return s.Store.Watch(ctx, since, queries...)
}

func TestNothingIsSentBeforeRoutesAreLoaded(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1", "h2")
		f.addVM("a1", "h1", "a", "10.64.0.2")
		f.addVM("a2", "h2", "a", "10.64.0.3")
		syncs := f.countSyncs("h1")
		f.start(func(c *Config) { c.Store = slowVMs{c.Store} })
		pass(time.Minute)
		if f.wantPeers("h1", "h2[10.64.0.3]"); syncs.Load() != 1 {
			t.Errorf("%d syncs, want 1", syncs.Load())
		}
	})
}

func TestUnreachableHost(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1", "h2", "h3")
		f.addVM("a1", "h1", "a", "10.64.0.2")
		f.addVM("a2", "h2", "a", "10.64.0.3")
		stop := f.start()
		dead, revision := f.Host("h1"), f.Revision()
		dead.SetDown(true)
		pass(gracePeriod - time.Second)
		dead.SetDown(false)
		if pass(time.Minute); f.Revision() != revision {
			t.Error("a short outage was recorded")
		}

		dead.Intercept(hang)
		pass(pollInterval)
		f.addVM("a3", "h3", "a", "10.64.0.4")
		pass(coalesceDelay)
		f.wantPeers("h2", "h1[10.64.0.2] h3[10.64.0.4]")
		pass(gracePeriod + requestTimeout)
		f.wantReady("h1", reasonUnreachable)

		revision = f.Revision()
		dead.SetDown(true)
		pass(time.Minute)
		stop()
		f.start()
		if pass(time.Minute); f.Revision() != revision {
			t.Error("another cause or a restart changed a status")
		}
		dead.Intercept(nil)
		dead.SetDown(false)
		pass(pollInterval)
		f.wantReady("h1", "")
		f.wantPeers("h1", "h2[10.64.0.3] h3[10.64.0.4]")
	})
}

func TestHostThatOnlyFailsSyncsIsNotReady(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.addHosts("h1")
		f.Host("h1").Handle("POST h1/v1/sync", func(w http.ResponseWriter, _ *http.Request) {
			atlastest.WriteError(w, metalv1.CodeUnavailable, "the disk is full")
		})
		f.start()
		pass(gracePeriod)
		f.wantReady("h1", reasonSyncFailed)
	})
}

func TestHostWithFaultIsDegraded(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1")
		h := f.Host("h1")
		h.SetFaults("the disk is full")
		h.Handle("POST h1/v1/sync", func(w http.ResponseWriter, _ *http.Request) {
			atlastest.WriteError(w, metalv1.CodeUnavailable, "the disk is full")
		})
		syncs := f.countSyncs("h1")
		f.start()
		pass(time.Minute)
		f.wantReady("h1", atlas.ReasonHostDegraded)
		if host := f.host("h1"); !atlas.HostResponds(host) || atlas.ReadyCondition(host.Status.Readiness).Message != "the disk is full" {
			t.Errorf("status = %+v", host.Status)
		}
		if n := syncs.Load(); n < 10 || n > 15 {
			t.Errorf("the refused configuration was sent %d times in a minute, want once per poll", n)
		}
	})
}

func TestRemovedHost(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1")
		m := f.machine("h2")
		f.admit(m)
		f.addVM("a1", "h1", "a", "10.64.0.2")
		f.addVM("a2", "h2", "a", "10.64.0.3")
		f.start()
		f.call("DELETE /api/v1/hosts/h2?force=true", nil, 200, "")
		pass(coalesceDelay)
		f.wantPeers("h1", "")
		if f.wantPeers("h2", ""); len(m.LastSync().TrustedKeys) > 0 {
			t.Error("a removed host still trusts the server's key")
		}
		f.admit(m)
		pass(coalesceDelay)
		f.wantPeers("h1", "h2[10.64.0.3]")

		// The host joins again while its configuration is being cleared.
		m.Intercept(func(*http.Request) atlastest.Fault { <-time.After(time.Second); return atlastest.NoFault })
		f.call("DELETE /api/v1/hosts/h2?force=true", nil, 200, "")
		pass(time.Millisecond)
		f.admit(m)
		pass(5 * time.Second)
		m.Intercept(nil)
		f.wantPeers("h2", "h1[10.64.0.2]")
		f.wantReady("h2", "")
	})
}

func TestUnknownVMs(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1", "h2", "h3")
		f.addVM("a1", "h1", "a", "10.64.0.2")
		forgotten, h2 := f.addVM("a2", "h2", "a", "10.64.0.3"), f.Host("h2")
		id, spec := forgotten.Status.ID, h2.Spec(forgotten.Status.ID)
		spec.Network.MeshIPv4, spec.Network.PublicIPv4 = forgotten.Status.MeshIPv4, netip.MustParseAddr("192.0.2.7")
		h2.Seed(id, spec)
		f.removeVM("a2")
		f.start()
		status := f.host("h2").Status
		if got, want := fmt.Sprint(status.UnknownVMs), "[{"+id+" {1000 1024 10240} [10.64.0.3 192.0.2.7] }]"; got != want || status.Allocated.MemoryMiB != 1024 {
			t.Errorf("unknown VMs = %s, want %s; allocated %+v", got, want, status.Allocated)
		}
		f.wantPeers("h1", "h2[10.64.0.3] h3[]")
		f.wantPeers("h2", "h1[10.64.0.2] h3[]")
		revision := f.Revision()
		if pass(2 * resendInterval); f.Revision() != revision || len(h2.Mutations()) > 0 {
			t.Error("an unknown VM caused a write")
		}

		f.addVM("twin", "h3", "a", "10.64.0.3")
		pass(coalesceDelay)
		f.wantPeers("h1", "h2[] h3[10.64.0.3]")
		h2.Forget(id)
		pass(pollInterval)
		if status := f.host("h2").Status; len(status.UnknownVMs) > 0 || status.Allocated.VirtualMachines > 0 {
			t.Errorf("after the VM is gone: %+v", status)
		}
	})
}

func TestNewAndDeletedVMsAreNotUnknown(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1")
		h, vm := f.Host("h1"), f.addVM("web", "h1", "a", "10.64.0.2")
		x := &session{Syncer: NewSyncer(Config{Store: f.Store, Connect: f.Connect}), name: "h1", host: f.host("h1"), resendAt: time.Now().Add(time.Hour)}
		check := func(what string) {
			t.Helper()
			if x.exchange(t.Context(), false); len(f.host("h1").Status.UnknownVMs) > 0 {
				t.Errorf("a VM that %s is unknown", what)
			}
		}
		check("the table does not have yet")
		f.removeVM("web")
		h.Intercept(func(r *http.Request) atlastest.Fault {
			if r.URL.Path == "/v1/vms" {
				h.Forget(vm.Status.ID)
			}
			return atlastest.NoFault
		})
		check("was deleted after the report")
	})
}

func TestChangedMeshKey(t *testing.T) {
	status := atlasv1.HostStatus{Registration: atlasv1.Registration{MeshPublicKey: "joined"}}
	for key, want := range map[string]string{"joined": "", "other": reasonMeshKeyChanged} {
		reported(&metalv1.HostReport{Host: metalv1.HostInfo{Versions: map[string]string{meshKeyVersion: key}}}, nil)(&status)
		if status.Conditions[0].Reason != want || len(status.Versions) > 0 {
			t.Errorf("with key %q: %+v", key, status)
		}
	}
}

func TestSteadyDisk(t *testing.T) {
	random, recorded := rand.New(rand.NewPCG(1, 2)), []int64{steadyDisk(0, 100_000)}
	for _, base := range []int64{100_000, 50_000, 200_000} {
		for range 1000 {
			measured := base + random.Int64N(400) - 200
			next := steadyDisk(recorded[len(recorded)-1], measured)
			if next > measured || next < measured*98/100 {
				t.Fatalf("recorded %d for %d", next, measured)
			}
			recorded = append(recorded, next)
		}
	}
	if changes := slices.Compact(recorded); changes[0] != 100_000 || len(changes) > 5 {
		t.Errorf("recorded %v", changes)
	}
}
