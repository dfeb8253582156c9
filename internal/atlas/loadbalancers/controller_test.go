package loadbalancers

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/hosts"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// fixture has four hosts, the VMs a on h1 and b on h4, and the load balancer web on the first three hosts.
type fixture struct {
	*atlastest.Region
	t          *testing.T
	controller *Controller
	key        string
	stop       func()
}

func run(t *testing.T, test func(*testing.T, *fixture)) {
	bubble.Test(t, func(t *testing.T) {
		f := &fixture{Region: atlastest.NewRegion(t), t: t, key: "key"}
		for i := range 4 {
			f.AddHost(fmt.Sprint("h", i+1), atlastest.Capacity(8192))
		}
		f.Update(func(tx store.Tx) error {
			return atlas.AddressPools.Create(tx, &atlas.AddressPool{Name: "lan", Spec: atlasv1.AddressPoolSpec{Ranges: []string{"192.0.2.100-192.0.2.101"}}})
		})
		f.addVM("a", "h1", "default")
		f.addVM("b", "h4", "default")
		if err := f.create("web", `{}`); err != nil {
			t.Fatal(err)
		}
		f.start()
		f.want("2 of 2 VMs are healthy", "h1", "h2", "h3")
		test(t, f)
	})
}

func (f *fixture) start() {
	logger := slog.New(slog.DiscardHandler)
	f.controller = &Controller{Store: f.Store, Logger: logger, Mesh: addresses.DefaultMesh, RecordKeys: atlas.RecordKeys{Current: []byte(f.key)}}
	f.controller.OwnerExists = func(_ store.Reader, uid string) (bool, error) { return uid == "tenant", nil }
	stopController := f.Run(f.controller.Add)
	syncer := hosts.NewSyncer(hosts.Config{Store: f.Store, Connect: f.Connect, Logger: logger, Mesh: addresses.DefaultMesh, Balancers: f.controller})
	stopSyncer := testkit.Run(f.t, syncer.Run)
	f.stop = func() {
		stopSyncer()
		stopController()
	}
}

func (f *fixture) addVM(name, host, network string) {
	vm := f.AddVM(name, host, func(vm *atlas.VM) {
		vm.Labels = map[string]string{"app": "web"}
		vm.Spec.Network.Name = network
	})
	f.Update(func(tx store.Tx) error {
		if err := addresses.Assign(tx, vm, addresses.DefaultMesh); err != nil {
			return err
		}
		return atlas.SaveVM(tx, vm)
	})
}

func (f *fixture) create(name, overrides string) error {
	lb := &atlas.LoadBalancer{Name: name, Spec: atlasv1.LoadBalancerSpec{Selector: "app=web", Ports: []atlasv1.LoadBalancerPort{{Port: 80}}}}
	if err := json.Unmarshal([]byte(overrides), &lb.Spec); err != nil {
		f.t.Fatal(err)
	}
	return f.Store.Update(f.t.Context(), func(tx store.Tx) error { return Create(tx, lb) })
}

func (f *fixture) web() *atlas.LoadBalancer {
	return atlastest.Get(f.Region, atlas.LoadBalancers, "web")
}

func (f *fixture) address(vm string) netip.Addr {
	return atlastest.Get(f.Region, atlas.VMs, vm).Status.MeshIPv4
}

func (f *fixture) allocated() int64 {
	return atlastest.Get(f.Region, atlas.AddressPools, "lan").Status.Allocated
}

// settle outlasts the grace period of a host and two further reports.
func settle() { <-time.After(40 * time.Second) }

// want checks the message of the Ready condition, and which hosts have been given web.
func (f *fixture) want(message string, instances ...string) {
	f.t.Helper()
	settle()
	var got []string
	for _, h := range f.Hosts() {
		configs := h.LastSync().LoadBalancers
		if errs := network.ValidateLoadBalancers(configs, specPath); errs != nil {
			f.t.Fatalf("metald would refuse the sync: %v", errs)
		}
		if len(configs) > 0 {
			got = append(got, h.Name)
		}
	}
	ready := atlas.ReadyCondition(f.web().Status.Readiness)
	if !strings.Contains(ready.Message, message) || !slices.Equal(got, instances) {
		f.t.Fatalf("got %+v on %v, want %q on %v", ready, got, message, instances)
	}
}

func (f *fixture) wantRoute(host string, to netip.Addr) {
	f.t.Helper()
	if peers := fmt.Sprint(f.Host(host).LastSync().WireGuardPeers); !strings.Contains(peers, to.String()+"/32") {
		f.t.Errorf("%s has no route to %s: %s", host, to, peers)
	}
}

func TestOwnedLoadBalancerTriesItsAddressBeforeItHasVMs(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		lb := &atlas.LoadBalancer{
			Name: "api", Labels: map[string]string{atlasv1.LabelOwner: "tenant"},
			Spec: atlasv1.LoadBalancerSpec{Network: "new", Selector: "a=b", Ports: []atlasv1.LoadBalancerPort{{Port: 80}}},
		}
		f.Update(func(tx store.Tx) error { return Create(tx, lb) })
		occupy := func(taken ...netip.Addr) *atlas.LoadBalancer {
			for _, h := range f.Hosts() {
				h.SetOccupied(taken...)
			}
			settle()
			return atlastest.Get(f.Region, atlas.LoadBalancers, lb.Name)
		}
		if got := occupy(lb.Spec.Address); !IsOccupied(got) {
			t.Errorf("the conflict is not reported: %+v", got.Status)
		}
		if got := occupy(); got.Status.Host == "" {
			t.Errorf("no host has the address: %+v", got.Status)
		}
	})
}

func TestLoadBalancerThatNeverServedIsUnreadySinceItsCreation(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.stop()
		if err := f.create("empty", `{"selector": "app=none"}`); err != nil {
			t.Fatal(err)
		}
		settle()
		f.start()
		settle()
		lb := atlastest.Get(f.Region, atlas.LoadBalancers, "empty")
		ready := atlas.ReadyCondition(lb.Status.Readiness)
		if ready.Reason != atlasv1.ReasonNoHealthyBackend || !ready.LastTransitionTime.Equal(lb.CreatedAt) {
			t.Errorf("the condition is %+v, want no healthy backend since %s", ready, lb.CreatedAt)
		}
	})
}

func TestBackendsFollowTheVMs(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.wantRoute("h2", f.address("b"))
		f.wantRoute("h4", f.web().Status.Instances[1].MeshIPv4)
		if errs := network.ValidateZones(f.Host("h1").LastSync().NameZones, specPath); errs != nil {
			t.Error(errs)
		}
		since := atlas.ReadyCondition(f.web().Status.Readiness).LastTransitionTime
		f.addVM("c", "h2", "default")
		f.addVM("foreign", "h2", "other")
		f.want("3 of 3", "h1", "h2", "h3")
		atlastest.Edit(f.Region, atlas.VMs, "c", func(vm *atlas.VM) { vm.Labels = nil })
		active := f.Host(f.web().Status.Host)
		active.SetUnhealthy(f.address("a"))
		f.want("1 of 2", "h1", "h2", "h3")
		if s := f.web().Status; s.Backends[0].Message != "port 80/tcp: no response" || !atlas.ReadyCondition(s.Readiness).LastTransitionTime.Equal(since) {
			t.Errorf("status: %+v", s)
		}
		active.SetUnhealthy(f.address("a"), f.address("b"))
		f.want("no VM passes the health check of port 80/tcp (no response)", "h1", "h2", "h3")
		revision := f.Revision()
		settle()
		if f.Revision() != revision {
			t.Error("the controller writes at rest")
		}
	})
}

func TestUnreachableHostKeepsItsRoutesAndGetsASubstitute(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		before := f.web().Status
		f.Host(before.Host).SetDown(true)
		<-time.After(7 * time.Second) // the host still counts as Ready
		if f.web().Status.Host == before.Host {
			t.Error("the last report of the dead host hides its successor")
		}
		f.want("2 of 2", "h1", "h2", "h3", "h4")
		for _, instance := range before.Instances {
			f.wantRoute("h4", instance.MeshIPv4)
		}
		f.Host(before.Host).SetDown(false)
		f.want("2 of 2", "h1", "h2", "h3")
	})
}

func TestDrainWaitsForASuccessorThatCanServe(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		active := f.web().Status.Host
		f.Host("h4").SetUnhealthy(f.address("a"), f.address("b"))
		for _, name := range []string{"h1", "h2", "h3"} {
			atlastest.Edit(f.Region, atlas.Hosts, name, func(h *atlas.Host) { h.Spec.Drain = true })
		}
		f.want("2 of 2", active, "h4")
		f.Host("h4").SetUnhealthy()
		f.want("2 of 2", "h4")
	})
}

func TestAddressIsFreedOnlyOnceNoHostCanHaveIt(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		stale := f.Host("h2").LastSync().LoadBalancers
		f.Host("h2").SetDown(true)
		f.Update(func(tx store.Tx) error { return Delete(tx, "web") })
		f.want("freehold delete host h2 --force", "h2")
		if f.allocated() != 1 {
			t.Error("the address was freed")
		}
		f.Host("h2").SetDown(false)
		settle()
		if err := f.controller.Recover(t.Context(), "h2", stale); err != nil || f.web() != nil || f.allocated() != 0 {
			t.Errorf("got %+v with %d addresses: %v", f.web(), f.allocated(), err)
		}
	})
}

// lose removes every trace of web from the database.
func lose(f *fixture) {
	lb := f.web()
	f.Update(func(tx store.Tx) error { return remove(tx, lb) })
	f.Update(func(tx store.Tx) error { return tx.DeleteBlob(tombstoneBlobs + lb.UID) })
}

func identify(lb *atlas.LoadBalancer) string {
	return fmt.Sprint(lb.UID, lb.Spec, lb.Status.Instances, lb.Status.Host)
}

func TestRestoredDatabaseRecoversFromTheHosts(t *testing.T) {
	for name, rewind := range map[string]func(*fixture){
		"created later": lose,
		"changed later": func(f *fixture) {
			atlastest.Edit(f.Region, atlas.LoadBalancers, "web", func(lb *atlas.LoadBalancer) {
				lb.Spec.Ports[0].Port = 81
				lb.Status.SpecRevision--
				lb.Status.Revision++ // as after a change of its VMs
			})
		},
		"given a deleted one's address": func(f *fixture) {
			lose(f)
			if err := f.create("old", `{"address":"192.0.2.100"}`); err != nil {
				f.t.Fatal(err)
			}
		},
		"replaced later": func(f *fixture) {
			lose(f)
			if err := f.create("web", `{"address":"192.0.2.101"}`); err != nil {
				f.t.Fatal(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, f *fixture) {
				f.stop()
				before := f.web()
				rewind(f)
				f.start()
				f.want("2 of 2", "h1", "h2", "h3")
				if identify(f.web()) != identify(before) || len(atlastest.List(f.Region, atlas.LoadBalancers)) != 1 || f.allocated() != 1 {
					t.Errorf("got %s with %d addresses, want %s", identify(f.web()), f.allocated(), identify(before))
				}
			})
		})
	}
}

func TestRestoredLoadBalancerLeavesItsAddressToALaterVM(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.Host("h4").Seed("later", metalv1.VMSpec{Network: metalv1.NetworkSpec{PublicIPv4: f.web().Spec.Address}})
		f.want("2 of 2", "h1", "h2", "h3") // One that is serving was not deleted.
		f.stop()
		atlastest.Edit(f.Region, atlas.LoadBalancers, "web", func(lb *atlas.LoadBalancer) { lb.Status.Instances = nil })
		f.start()
		f.want("unknown VM later on host h4")
	})
}

func TestHostCannotForgeALoadBalancer(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		forged := f.Host("h1").LastSync().LoadBalancers
		forged[0].Record = strings.Replace(forged[0].Record, `"web"`, `"evil"`, 1)
		err := f.controller.Recover(t.Context(), "h1", forged)
		if all := atlastest.List(f.Region, atlas.LoadBalancers); err != nil || len(all) != 1 {
			t.Errorf("got %d load balancers: %v", len(all), err)
		}
	})
}

func TestRefusals(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		for spec, want := range map[string]string{
			`{"selector":" "}`:                    "spec.selector: Required",
			`{"hostSelector":"a b"}`:              "spec.hostSelector",
			`{"network":"none"}`:                  "spec.network",
			`{"ports":[]}`:                        "spec.ports: Required",
			`{"ports":[{"port":65536}]}`:          "spec.ports[0].port",
			`{"ports":[{"port":1},{"port":1}]}`:   "spec.ports[1].port: Duplicate",
			`{"ports":[{"protocol":"sctp"}]}`:     "spec.ports[0].protocol",
			`{"allowedSources":["192.0.2.1/24"]}`: "spec.allowedSources[0]",
			`{"allowedSources":[""]}`:             "spec.allowedSources[0]",
			`{"address":"192.0.2.9"}`:             "must be in an address pool",
			`{"address":"192.0.2.100"}`:           `in use by load balancer "web"`,

			`{"ports":[{"healthCheck":{"path":"/\r\n"}}]}`:              "spec.ports[0].healthCheck.path",
			`{"ports":[{"protocol":"udp","healthCheck":{"path":"/"}}]}`: "spec.ports[0].healthCheck.port",
		} {
			if err := f.create("bad", spec); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: got %v, want %q", spec, err, want)
			}
		}
		if f.allocated() != 1 {
			t.Error("a refusal took an address")
		}
	})
}
