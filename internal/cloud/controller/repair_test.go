package controller

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// fakeRegion presents the instances of a fakeApplier as VMs that are named after their slots.
type fakeRegion struct {
	cluster.Region        // nil: the tenant has no load balancer
	full                  atomic.Bool
	onDeadHost, abandoned sync.Map // sets of VM names
}

func (f *fakeRegion) VMs(r store.Reader, t *cloud.Tenant) (vms cluster.VMs, _ error) {
	record, err := apply.ReadRecord(r, t.UID)
	if err != nil {
		return nil, err
	}
	for name := range f.abandoned.Range {
		vms = append(vms, &cluster.VM{Name: name.(string), Abandoned: true})
	}
	for _, m := range record.Provisioned {
		_, down := f.onDeadHost.Load(m.Slot)
		_, abandoned := f.abandoned.Load(m.Slot)
		if !abandoned {
			vms = append(vms, &cluster.VM{Name: m.Slot, Address: m.Address, Host: fmt.Sprint("down-", down), Unobserved: down, HostDown: down})
		}
	}
	return vms, nil
}

func (f *fakeRegion) CheckRoom(store.Reader, cluster.Replacement) error {
	if f.full.Load() {
		return errors.New("no room")
	}
	return nil
}

func (f *fakeRegion) Abandon(_ store.Tx, _ *cloud.Tenant, vm string) error {
	f.abandoned.Store(vm, nil)
	return nil
}

func (*fakeRegion) CountHosts(store.Reader) (cluster.HostCount, error) {
	return cluster.HostCount{Total: 3, Down: 1}, nil
}

func (*fakeRegion) DeleteBalancers(store.Tx, *cloud.Tenant) error { return nil }
func (*fakeRegion) Sources() []reconcile.Source                   { return nil }

// startRepairedTenant starts a tenant with the machine cp-0, and vmcp-0, vmcp-1 and vmw-0 in region.
func startRepairedTenant(t *testing.T, region cluster.Region) *env {
	f := newFixture(t)
	f.region = region
	applier := newFakeApplier(f, 0)
	applier.manager = reconcile.New(f.store, nil, nil)
	f.run(applier.manager, applier, TenantName, proberName, "status", "drain", "repair")
	r := &env{T: t, store: f.store, sim: f.sim, access: access.NewCache(applier, f.dialer), timeout: virtualTimeout}
	r.startProd(1, 0, 0)
	addGroup := func(tx store.Tx, name string, role cloudv1.Role, count int) error {
		g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{
			Count: count, ProviderClass: "openstack", ProviderConfig: []byte(`{"image":"i","flavor":"f","network":"n"}`),
			Repair: cloudv1.RepairPolicy{Enabled: true, AfterSeconds: 20},
		}}
		g.Name = cloud.SubName("prod", name)
		g.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: string(role)}
		return cloud.NodeGroups.Create(tx, g)
	}
	r.update(func(tx store.Tx) error {
		return errors.Join(addGroup(tx, "vmcp", cloudv1.RoleControlPlane, 2), addGroup(tx, "vmw", cloudv1.RoleWorker, 1))
	})
	r.until("the VMs have joined", func() bool {
		lacksNode := func(m *cloud.Machine) bool { return !m.Status.NodeRegistered }
		return r.settled("prod", 4)() && !slices.ContainsFunc(r.snapshot("prod").Machines, lacksNode)
	})
	return r
}

func (r *env) addHostPathVolume(name string) {
	client, err := r.access.Kubernetes(r.Context(), r.snapshot("prod"), time.Minute)
	if err != nil {
		r.Fatal(err)
	}
	defer client.Close()
	volume := fmt.Sprintf(`{"apiVersion":"v1","kind":"PersistentVolume","metadata":{"name":%q},"spec":{"hostPath":{"path":"/var/data"}}}`, name)
	response, err := client.Open(r.Context(), http.MethodPost, "/api/v1/persistentvolumes", "application/json", json.RawMessage(volume))
	if err != nil {
		r.Fatal(err)
	}
	_ = response.Close()
}

func TestRepairAfterLossOfHost(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		region := new(fakeRegion)
		r := startRepairedTenant(t, region)
		kill := func(slot string) {
			region.onDeadHost.Store(slot, nil)
			r.simulated(r.snapshot("prod").At(slot)).PowerOff()
		}
		r.addHostPathVolume("data")
		region.full.Store(true)
		kill("vmcp-0")
		kill("vmw-0")
		awaitBlocked := func(cause string) {
			r.until("both repairs are blocked by "+cause, func() bool {
				c := cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionRepairing)
				return c.Reason == cloudv1.ReasonRepairBlocked && strings.Count(c.Message, cause) == 2
			})
		}
		awaitBlocked("PersistentVolume data")
		for _, name := range []string{"vmcp", "vmw"} {
			r.update(func(tx store.Tx) error {
				g, err := cloud.NodeGroups.Get(tx, cloud.SubName("prod", name))
				if err != nil {
					return err
				}
				g.Spec.Repair.IgnoreOtherVolumes = true
				return cloud.NodeGroups.Update(tx, g)
			})
		}
		awaitBlocked("no room")

		region.full.Store(false)
		r.until("the worker's repair begins", func() bool { return len(r.snapshot("prod").Group("vmw").Status.Repairs) == 1 })
		if m := r.snapshot("prod").At("vmcp-2"); m == nil || !m.Status.Ready {
			t.Fatalf("the worker did not wait for the control plane: %s", r)
		}
		r.until("both are replaced", func() bool { return r.settled("prod", 4)() && r.snapshot("prod").At("vmw-1") != nil })
		if voters, healthy := disruption.QueryEtcd(t.Context(), r.access, r.snapshot("prod").ControlPlane()).Voters(); voters != 3 || healthy != 3 {
			t.Errorf("%d of %d etcd members are healthy, want 3 of 3", healthy, voters)
		}

		kill("vmw-1")
		r.delete(cloud.Tenants.Kind.Name, "prod")
		r.until("the tenant is gone", func() bool { return r.snapshot("prod") == nil })
		if _, ok := region.abandoned.Load("vmw-1"); !ok {
			t.Error("the tenant's deletion did not abandon the VM on the dead host")
		}
	})
}
