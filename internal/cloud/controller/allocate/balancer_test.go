package allocate

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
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
		"VMs leave":              {deleted: "vm", balanced: true},
		"own endpoint":           {deleted: "metal", balanced: true, endpoint: "https://example.com"},
	} {
		s := mixedControlPlane(tc.balanced)
		s.Tenant.Spec.ControlPlaneEndpoint = tc.endpoint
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
