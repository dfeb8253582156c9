package loadbalancers

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// replaceServer starts a server that has another key and no record of web. It returns the former state of web.
func (f *fixture) replaceServer() *atlas.LoadBalancer {
	f.stop()
	before := f.web()
	lose(f)
	f.key = "other"
	f.start()
	settle()
	return before
}

func (f *fixture) difference() *differences.Difference {
	f.t.Helper()
	all := atlastest.List(f.Region, differences.Type)
	if len(all) != 1 {
		f.t.Fatalf("got %d differences, want 1", len(all))
	}
	return all[0]
}

func (f *fixture) choose(resolution meta.Resolution) {
	atlastest.Edit(f.Region, differences.Type, f.difference().Name, func(d *differences.Difference) { d.Spec.Resolution = resolution })
}

func (f *fixture) wantNothingUnknown() {
	f.t.Helper()
	settle()
	for _, d := range atlastest.List(f.Region, differences.Type) {
		f.t.Errorf("a difference remains: %+v", d.Status)
	}
	for _, host := range atlastest.List(f.Region, atlas.Hosts) {
		if len(host.Status.UnknownLoadBalancers) > 0 {
			f.t.Errorf("%s still lists %v", host.Name, host.Status.UnknownLoadBalancers)
		}
	}
}

func TestUnknownLoadBalancerServesUntilItIsAdopted(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		config := f.Host("h2").LastSync().LoadBalancers
		before := f.replaceServer()
		if got := f.Host("h2").LastSync().LoadBalancers; !resource.EqualJSON(got, config) || f.web() != nil {
			t.Fatalf("h2 has %+v, and the database %+v", got, f.web())
		}
		f.wantRoute("h2", f.address("b"))
		for _, instance := range before.Status.Instances {
			f.wantRoute("h4", instance.MeshIPv4)
		}
		if err := f.create("other", fmt.Sprintf(`{"address":%q}`, before.Spec.Address)); err == nil {
			t.Error("its address was handed out")
		}

		f.stop()
		f.choose(meta.ResolutionAccept)
		f.start()
		f.wantNothingUnknown()
		f.want("2 of 2", "h1", "h2", "h3")
		if identify(f.web()) != identify(before) || f.allocated() != 1 {
			t.Errorf("got %s with %d addresses, want %s", identify(f.web()), f.allocated(), identify(before))
		}
	})
}

func TestKnownLoadBalancerIsSignedAgainWithNewKey(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.stop()
		f.key = "rotated"
		f.start()
		f.wantNothingUnknown()
		f.want("2 of 2", "h1", "h2", "h3")
		if signed := f.Host("h2").LastSync().LoadBalancers[0].Record; !f.controller.RecordKeys.Decode(signed, &record{}) {
			t.Errorf("h2 still has %s", signed)
		}
	})
}

func TestUnknownLoadBalancerIsDeletedOnRequest(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		before := f.replaceServer()
		sameAddress := fmt.Sprintf(`{"address":%q}`, before.Spec.Address)
		f.Host("h2").SetDown(true)
		f.choose(meta.ResolutionEnforce)
		settle()
		if err := f.create("web", sameAddress); err == nil {
			t.Fatal("the address was freed while h2 may have it")
		}
		f.Host("h2").SetDown(false)
		f.wantNothingUnknown()
		for _, h := range f.Hosts() {
			if len(h.LastSync().LoadBalancers) > 0 {
				t.Errorf("%s still has it", h.Name)
			}
		}
		if err := f.create("web", sameAddress); err != nil {
			t.Error(err)
		}
	})
}

func TestDisplacedLoadBalancerLeavesNoDifference(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.stop()
		before := f.web()
		lose(f)
		if err := f.create("web", fmt.Sprintf(`{"address":%q}`, before.Spec.Address)); err != nil {
			t.Fatal(err)
		}
		f.key = "other"
		f.start()
		f.want("2 of 2", "h1", "h2", "h3")
		f.wantNothingUnknown()
	})
}

func TestAdoptedLoadBalancerFollowsItsVMsToAnotherNetwork(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.stop()
		before := f.web()
		lose(f)
		former := *before
		former.Spec.Network = "former"
		config := hostConfig(&former, "h1")
		var err error
		if config.Record, err = (atlas.RecordKeys{Current: []byte("other")}).Encode(recordOf(&former)); err != nil {
			t.Fatal(err)
		}
		resolve := func(tx store.Tx) error {
			return f.controller.resolve(tx, unknownBalancer{{host: "h1", config: config, record: untrustedRecord(config)}})
		}
		f.Update(resolve)
		f.choose(meta.ResolutionAccept)
		f.Update(resolve)
		if got := f.web(); got == nil || got.Spec.Network != "default" || len(got.Status.Instances) != len(before.Status.Instances) {
			t.Errorf("got %+v, want all instances in the network default", got)
		}
	})
}

func TestUnknownLoadBalancerDisplacesNothing(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		for want, edit := range map[string]func(*record){
			"has the name web":         func(rec *record) { rec.Name = "web" },
			"belongs to load balancer": func(rec *record) { rec.Spec.Address = f.web().Spec.Address },
			"belongs to virtual":       func(rec *record) { rec.Instances[0].MeshIPv4 = f.address("a") },
			"in no address pool":       func(rec *record) { rec.Spec.Address = netip.MustParseAddr("192.0.2.9") },
			"belong to a tenant":       func(rec *record) { rec.Labels = map[string]string{atlasv1.LabelOwner: "tenant"} },
			"no host has a valid":      func(rec *record) { rec.Backends[0].MeshIPv4 = netip.Addr{} },
			"a valid record":           func(rec *record) { rec.UID = f.web().UID },
		} {
			rec := recordOf(f.web())
			rec.Name, rec.UID = "forged", "forged"
			rec.Spec.Address = rec.Spec.Address.Next()
			edit(&rec)
			config := hostConfig(rec.loadBalancer(), "h1")
			config.ID = "forged"
			f.View(func(r store.Reader) (err error) {
				if config.Record, err = (atlas.RecordKeys{Current: []byte("other")}).Encode(rec); err != nil {
					return err
				}
				finding, err := f.controller.finding(r, unknownBalancer{{config: config}, {config: config, record: untrustedRecord(config)}})
				if !strings.Contains(finding.Accept.Refusal, want) {
					t.Errorf("got %+v, want a refusal with %q", finding.Accept, want)
				}
				return err
			})
		}
	})
}

func TestResolutionFailsWhileNoHostResponds(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.replaceServer()
		f.stop()
		for _, h := range f.Hosts() {
			h.SetDown(true)
		}
		f.start()
		f.choose(meta.ResolutionAccept)
		settle()
		if d := f.difference(); !strings.Contains(d.Status.Failure, "host h1 does not respond") {
			t.Errorf("got %+v", d)
		}
	})
}
