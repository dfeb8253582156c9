package loadbalancers

import (
	"fmt"
	"math"
	"testing"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// wantPort checks the port of the load balancer on each of hosts.
func (f *fixture) wantPort(port uint16, hosts ...string) {
	f.t.Helper()
	for _, host := range hosts {
		if got := f.Host(host).LastSync().LoadBalancers; len(got) != 1 || got[0].Ports[0].Port != port {
			f.t.Errorf("%s has %+v, want port %d", host, got, port)
		}
	}
}

func TestUnverifiedChangeServesUntilItIsResolved(t *testing.T) {
	for resolution, port := range map[meta.Resolution]uint16{meta.ResolutionAccept: 80, meta.ResolutionEnforce: 81} {
		t.Run(string(resolution), func(t *testing.T) {
			run(t, func(t *testing.T, f *fixture) {
				f.stop()
				atlastest.Edit(f.Region, atlas.LoadBalancers, "web", func(lb *atlas.LoadBalancer) {
					lb.Spec.Ports[0].Port = 81
					lb.Status.SpecRevision--
				})
				f.key = "other"
				for range 2 { // the difference outlasts a restart
					f.stop()
					f.start()
					f.want("freehold accept loadbalancer-", "h1", "h2", "h3")
					f.wantPort(80, "h1", "h2", "h3")
				}
				if d := f.difference().Status; d.Type != meta.DifferenceChanged || len(d.Fields) != 1 || f.web().Spec.Ports[0].Port != 81 {
					t.Fatalf("got %+v and %+v", d, f.web().Spec)
				}
				f.choose(resolution)
				f.wantNothingUnknown()
				f.want("2 of 2", "h1", "h2", "h3")
				f.wantPort(port, "h1", "h2", "h3")
			})
		})
	}
}

func TestUnverifiedCopyThatAgreesDoesNotBlockEdits(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.stop()
		// After the backup, it was edited and the edit was reverted.
		atlastest.Edit(f.Region, atlas.LoadBalancers, "web", func(lb *atlas.LoadBalancer) { lb.Status.SpecRevision-- })
		f.key = "other"
		f.start()
		f.wantNothingUnknown()
		atlastest.Edit(f.Region, atlas.LoadBalancers, "web", func(lb *atlas.LoadBalancer) { lb.Spec.Ports[0].Port = 81 })
		f.wantNothingUnknown()
		f.want("2 of 2", "h1", "h2", "h3")
		f.wantPort(81, "h1", "h2", "h3")
	})
}

func TestUnverifiedSuccessorKeepsItsAddress(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.stop()
		before := f.web()
		lose(f)
		if err := f.create("old", fmt.Sprintf(`{"address":%q,"ports":[{"port":81}]}`, before.Spec.Address)); err != nil {
			t.Fatal(err)
		}
		atlastest.Edit(f.Region, atlas.LoadBalancers, "old", func(lb *atlas.LoadBalancer) {
			lb.Status = before.Status
			lb.Status.ObservedGeneration = lb.Generation
			lb.Status.SpecRevision--
		})
		f.key = "other"
		f.start()
		settle()
		f.wantPort(80, "h1", "h2", "h3")
		f.Update(func(tx store.Tx) error { return Delete(tx, "old") })
		settle()
		f.choose(meta.ResolutionAccept)
		f.wantNothingUnknown()
		f.want("2 of 2", "h1", "h2", "h3")
	})
}

func TestForgedChangeAffectsOnlyItsHost(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.stop()
		honest := f.Host("h2").LastSync().LoadBalancers
		forged := f.web()
		forged.Spec.Ports[0].Port = 22
		forged.Status.Revision, forged.Status.SpecRevision = math.MaxInt64, math.MaxInt64
		sync := f.Host("h1").LastSync()
		sync.LoadBalancers[0] = hostConfig(forged, "h1")
		var err error
		if sync.LoadBalancers[0].Record, err = (atlas.RecordKeys{Current: []byte("leaked")}).Encode(recordOf(forged)); err != nil {
			t.Fatal(err)
		}
		if _, err := f.Host("h1").Client().Sync(t.Context(), sync); err != nil {
			t.Fatal(err)
		}
		f.start()
		settle()
		if got := f.Host("h2").LastSync().LoadBalancers; !resource.EqualJSON(got, honest) {
			t.Errorf("h2 has %+v", got)
		}
		f.choose(meta.ResolutionEnforce)
		f.wantNothingUnknown()
		f.wantPort(80, "h1", "h2", "h3")
	})
}
