package failover

import (
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/store"
)

// planRegion is a region with the shared pool "ceph", and without controllers.
type planRegion struct{ *atlastest.Region }

// newPlanRegion adds the hosts h1, h2 and so on, with the given amounts of memory.
func newPlanRegion(t testing.TB, memoryMiB ...int64) planRegion {
	r := planRegion{atlastest.NewRegion(t)}
	for i, mib := range memoryMiB {
		r.AddHost(fmt.Sprint("h", i+1), atlastest.Capacity(mib))
	}
	pool := &atlas.StoragePool{Name: "ceph", Spec: atlasv1.StoragePoolSpec{Driver: atlasv1.DriverCeph}}
	atlas.SetCondition(&pool.Status.Readiness, meta.ConditionReady, true, "", "")
	r.Update(func(tx store.Tx) error { return atlas.StoragePools.Create(tx, pool) })
	return r
}

// addShared adds a VM with 1 GiB of memory, a shared disk and failover, after applying edits.
func (r planRegion) addShared(name, host string, edits ...func(*atlas.VM)) {
	r.AddVM(name, host, func(vm *atlas.VM) {
		vm.Spec.StoragePool = "ceph"
		vm.Spec.Failover = true
		vm.Status.SharedDisk = true
		for _, edit := range edits {
			edit(vm)
		}
	})
}

func (r planRegion) predict(only string, server ...netip.Addr) (plan atlasv1.FailoverPlan) {
	r.View(func(v store.Reader) (err error) {
		plan, err = predict(v, only, server)
		return err
	})
	return plan
}

func TestPredictLossOfTheServer(t *testing.T) {
	r := newPlanRegion(t, 4096, 4096)
	r.addShared("a", "h1")
	r.addShared("b", "h2")
	if plan := r.predict("", r.Host("h1").Registration.Address); len(plan.Hosts[0].AtRisk) != 1 || len(plan.Hosts[1].Protected) != 1 {
		t.Errorf("got %+v", plan)
	}
}

func TestPredictWithUnusableRecords(t *testing.T) {
	r := newPlanRegion(t, 4096, 4096, 4096)
	r.addShared("damaged", "h1")
	r.addShared("fine", "h2")
	r.addShared("upgraded", "h3")
	r.Update(func(tx store.Tx) error {
		host, hostErr := atlas.Hosts.Get(tx, "h3")
		vm, vmErr := atlas.VMs.Get(tx, "damaged")
		if err := errors.Join(hostErr, vmErr); err != nil {
			return err
		}
		atlas.SetCondition(&vm.Status.Readiness, atlasv1.ConditionFailedOver, false, atlasv1.ReasonUnusableRecord, "its record is damaged")
		host.Status.Versions = map[string]string{metalv1.RecordFormatKey: "1000"}
		return errors.Join(atlas.Hosts.Update(tx, host), atlas.VMs.Update(tx, vm))
	})
	plan := r.predict("")
	if plan.AtRisk != 2 || !slices.Equal(plan.Hosts[1].Protected, []atlasv1.ProtectedVM{{Name: "fine", Destination: "h1"}}) {
		t.Fatalf("got %+v", plan)
	}
	if message := plan.Hosts[2].AtRisk[0].Message; !strings.Contains(message, "version of metald") {
		t.Errorf("the upgraded host's VM stays down because %s", message)
	}
}

func TestPredict(t *testing.T) {
	apart := func(vm *atlas.VM) {
		vm.Spec.Placement = atlasv1.Placement{Group: "db", AntiAffinity: atlasv1.AntiAffinityRequired}
	}
	stopped := func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped }
	for _, c := range []struct {
		name      string
		memoryMiB []int64
		add       func(planRegion)
		want      string // the hosts, in which * stands for any text
	}{
		{"each loss has the same spare room", []int64{1024, 1024, 1024}, func(r planRegion) {
			r.addShared("a", "h1", apart)
			r.addShared("b", "h2", apart)
		}, "[{h1 [{a h3}] [] []} {h2 [{b h3}] [] []} {h3 [] [] []}]"},
		{"the VMs of a host compete", []int64{2048, 1024}, func(r planRegion) {
			r.addShared("a", "h1")
			r.addShared("b", "h1")
		}, "[{h1 [{a h2}] [{b *h2: insufficient memory)}] []} {h2 [] [] []}]"},
		{"anti-affinity", []int64{4096, 4096}, func(r planRegion) {
			r.addShared("a", "h1", apart)
			r.addShared("b", "h2", apart)
		}, "[{h1 [] [{a *anti-affinity*}] []} {h2 [] [{b *anti-affinity*}] []}]"},
		{"stopped VMs are not down, and get room last", []int64{4096, 1024}, func(r planRegion) {
			r.addShared("a", "h1", stopped)
			r.addShared("b", "h1")
			r.AddVM("c", "h1", stopped)
		}, "[{h1 [{b h2}] [] []} {h2 [] [] []}]"},
		{"only VMs that ask are at risk", []int64{4096, 4096}, func(r planRegion) {
			r.addShared("a", "h1", func(vm *atlas.VM) { vm.Spec.Failover = false })
			r.AddVM("b", "h1")
			r.AddVM("c", "h1", func(vm *atlas.VM) { vm.Spec.Failover = true })
		}, "[{h1 [] [{c *boot disk*}] [a b]} {h2 [] [] []}]"},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := newPlanRegion(t, c.memoryMiB...)
			c.add(r)
			plan := r.predict("")
			got := fmt.Sprint(plan.Hosts)
			if !regexp.MustCompile("^" + strings.ReplaceAll(regexp.QuoteMeta(c.want), `\*`, "[^{}]*") + "$").MatchString(got) {
				t.Errorf("got %s, want %s", got, c.want)
			}
			if got, want := fmt.Sprint(r.predict("h2").Hosts), fmt.Sprint(plan.Hosts[1:2]); got != want {
				t.Errorf("got %s for h2 alone, want %s", got, want)
			}
		})
	}
}

func BenchmarkPredict(b *testing.B) {
	const hosts, vms, groups = 300, 3000, 10
	r := newPlanRegion(b, slices.Repeat([]int64{16384}, hosts)...)
	for i := range vms {
		r.addShared(fmt.Sprint("vm-", i), fmt.Sprint("h", i/(vms/hosts)+1), func(vm *atlas.VM) { vm.Spec.Placement.Group = fmt.Sprint("g", i%groups) })
	}
	for b.Loop() {
		if plan := r.predict(""); plan.Protected != vms {
			b.Fatalf("%d VMs are protected, want %d", plan.Protected, vms)
		}
	}
}
