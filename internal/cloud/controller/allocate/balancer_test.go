package allocate

import (
	"context"
	"errors"
	"net"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

// mixedControlPlane returns a tenant with the machines metal-0 and vm-0.
func mixedControlPlane(balanced bool) *cluster.Snapshot {
	s := clustertest.New().With("metal", cloudv1.RoleControlPlane, 1, 0).With("vm", cloudv1.RoleControlPlane, 1, 0)
	s.Group("vm").Spec.ProviderClass = cloud.ClassAtlas
	s.At("vm-0").Labels[cloudv1.LabelProvider] = cloud.ClassAtlas
	if balanced {
		s.Endpoint = cluster.Endpoint{LoadBalancer: "prod-api", URL: "https://192.0.2.1:6443"}
	}
	return s.Snapshot
}

func TestBalancedGroup(t *testing.T) {
	for name, tc := range map[string]struct {
		deleted, endpoint       string
		balanced, joining, want bool
	}{
		"VMs were added":         {},
		"metal was added":        {balanced: true, want: true},
		"metal leaves":           {deleted: "metal", want: true},
		"metal leaves too early": {deleted: "metal", joining: true},
		"the only VM is new":     {balanced: true, joining: true},
		"VMs leave":              {deleted: "vm", balanced: true},
		"own endpoint":           {deleted: "metal", balanced: true, endpoint: "https://example.com"},
	} {
		s := mixedControlPlane(tc.balanced)
		s.Tenant.Spec.ControlPlaneEndpoint = tc.endpoint
		s.Bootstrap.Done = true
		s.At("vm-0").Status.Ready = !tc.joining
		if g := s.Group(tc.deleted); g != nil {
			g.DeletionTimestamp = &clustertest.Now
		}
		if got := balancedGroup(s) != nil; got != tc.want {
			t.Errorf("%s: got %v, want %v", name, got, tc.want)
		}
	}
}

func TestEtcdIsBootstrappedBehindLoadBalancer(t *testing.T) {
	s := mixedControlPlane(true)
	if m := bootstrapCandidate(s); m != s.At("vm-0") {
		t.Errorf("got %v, want the VM", m)
	}
	s.Machines = s.Members("metal")
	if m := bootstrapCandidate(s); m != nil {
		t.Errorf("got %s, to which the endpoint does not lead", m.Name)
	}
	if m := endpointSuccessor(s); m != nil {
		t.Errorf("the endpoint moves to %s", m.Name)
	}
}

func TestEndpointLeavesWithTheLastVM(t *testing.T) {
	s := mixedControlPlane(true)
	s.Bootstrap.Done = true
	s.At("vm-0").DeletionTimestamp = &clustertest.Now
	if action, _ := planBalancer(s, cluster.Balancer{Name: "prod-api", Address: "192.0.2.1"}, clustertest.Now); action != recordBalancer {
		t.Errorf("got action %d", action)
	}
}

func TestEndpointCondition(t *testing.T) {
	for _, tc := range []struct {
		vms, hosts int
		want       meta.ConditionStatus
	}{{2, 2, meta.ConditionFalse}, {1, 3, meta.ConditionTrue}, {3, 1, meta.ConditionTrue}} {
		s := mixedControlPlane(true)
		s.Group("vm").Spec.Count = tc.vms
		if got := EndpointCondition(s, BalancerState{Hosts: tc.hosts}); got.Status != tc.want {
			t.Errorf("%+v: got %+v", tc, got)
		}
	}
}

// balancerRig is a stored tenant on VMs, and its region.
type balancerRig struct {
	cluster.Region
	t         *testing.T
	db        store.Store
	s         *cluster.Snapshot
	lb        cluster.Balancer
	free      []string
	reachable bool
}

func newBalancerRig(t *testing.T) *balancerRig {
	r := &balancerRig{t: t, db: testkit.Store(t, cloud.Kinds()...), s: mixedControlPlane(false)}
	r.update(func(tx store.Tx) error {
		return errors.Join(cloud.Tenants.Create(tx, r.s.Tenant), cloud.NodeGroups.Create(tx, r.s.Group("vm")))
	})
	return r
}

func (r *balancerRig) Balancer(store.Reader, *cloud.Tenant) (cluster.Balancer, error) {
	return r.lb, nil
}

func (r *balancerRig) CreateBalancer(store.Tx, *cloud.Tenant, cluster.BalancerRequest) error {
	if len(r.free) == 0 {
		return cloud.Refusedf("the pool is full")
	}
	r.lb = cluster.Balancer{Name: "prod-api", Address: r.free[0], Created: time.Now().Add(-conflictDelay)}
	r.free = r.free[1:]
	return nil
}

func (r *balancerRig) DiscardBalancer(store.Tx, string) error {
	r.lb = cluster.Balancer{}
	return nil
}

func (r *balancerRig) dial(context.Context, string, string) (net.Conn, error) {
	if !r.reachable {
		return nil, errors.New("no route")
	}
	conn, _ := net.Pipe()
	return conn, nil
}

func (r *balancerRig) must(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *balancerRig) update(f func(store.Tx) error) { r.must(r.db.Update(r.t.Context(), f)) }

// converge records that the tenant is ready with its current inputs.
func (r *balancerRig) converge() {
	r.s.Tenant.Status.ObservedInputs = r.s.Inputs()
	r.s.Tenant.Status.Conditions = []meta.Condition{
		{Type: cloudv1.ConditionApplied, Status: meta.ConditionTrue}, {Type: meta.ConditionReady, Status: meta.ConditionTrue},
	}
	r.update(func(tx store.Tx) error { return cloud.Tenants.Update(tx, r.s.Tenant) })
}

// want takes all possible steps, and checks the endpoint, the address for the certificates and what is pending.
func (r *balancerRig) want(endpoint, certified, pending string) (state BalancerState) {
	r.t.Helper()
	for range 3 {
		s, err := cluster.Load(r.t.Context(), r.db, "prod")
		r.must(err)
		r.s, state, err = Balancing{Store: r.db, Region: r, Modules: provider.NewRegistry(), Dialer: r.dial}.Step(r.t.Context(), s)
		r.must(err)
	}
	if r.s.EndpointHost() != endpoint || r.s.Tenant.Status.LoadBalancerAddress != certified || !strings.Contains(state.Pending, pending) {
		r.t.Fatalf("got the endpoint %q, certificates for %q and %+v", r.s.EndpointHost(), r.s.Tenant.Status.LoadBalancerAddress, state)
	}
	if state.Blocks(r.s) != (endpoint == "") {
		r.t.Fatalf("Blocks is %v with the endpoint %q", state.Blocks(r.s), endpoint)
	}
	return state
}

func TestNewTenantGetsOnlyAnAddressThatAHostHas(t *testing.T) {
	const taken, address = "192.0.2.1", "192.0.2.2"
	r := newBalancerRig(t)
	r.want("", "", "the pool is full")
	r.free = []string{taken, address}
	r.want("", "", "waiting for a host")
	r.lb.Occupied = true
	r.want("", "", "waiting for a host")
	r.lb.Created = time.Now().Add(-claimTimeout)
	if !r.want("", "", "waiting for a host").Stuck {
		t.Error("the wait has no deadline")
	}
	r.lb.Claimed = true
	r.want(address, address, "")

	r.lb.Claimed = false
	r.lb.Occupied = true
	r.want(address, address, "")
	if r.lb.Address != address {
		t.Error("a later conflict discarded the endpoint")
	}
}

func TestRunningTenantSwitchesOnlyToAProvenEndpoint(t *testing.T) {
	const machine, address = "10.0.0.1", "192.0.2.1"
	r := newBalancerRig(t)
	r.update(func(tx store.Tx) error {
		uid := r.s.Tenant.UID
		return errors.Join(ImportEndpoint(tx, uid, cloud.EndpointAt(machine)), cluster.BootstrapRecord.Write(tx, uid, cluster.Bootstrap{Done: true}))
	})
	r.want(machine, "", "the pool is full")
	r.converge()
	r.free = []string{address}
	r.want(machine, "", "prod-api")
	r.lb.Claimed = true
	r.want(machine, "", "prod-api")
	r.lb.Ready = true
	r.want(machine, address, "certificates")
	r.converge()
	r.want(machine, address, "cannot connect")
	r.reachable = true
	r.want(address, address, "")

	r.s.Tenant.Spec.ControlPlaneEndpoint = "https://example.com"
	r.converge()
	r.want("example.com", address, "")
	if !r.s.EndpointMayBe(address) {
		t.Error("an unresolved name counts as leading elsewhere")
	}
	r.lb = cluster.Balancer{}
	r.want("example.com", "", "")
}
