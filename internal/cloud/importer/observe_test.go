package importer

import (
	"slices"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
)

func TestWorkerCannotPoseAsControlPlane(t *testing.T) {
	nodes := running(t, "1.12", nil, nil)
	o := Observer{Secrets: must(nodes[0].secrets())}
	nodes[2].Role = cloudv1.RoleControlPlane
	if got := o.ofCluster(nodes); !slices.Equal(got, nodes[:2]) {
		t.Errorf("ofCluster = %v, want %v", got, nodes[:2])
	}
}

func TestDialable(t *testing.T) {
	s := clustertest.New().With("w", cloudv1.RoleWorker, 1, 0)
	o := Observer{Stored: s.Snapshot}
	listed := []string{"10.0.0.9", "fd00::9", "127.0.0.9", "::1", "169.254.169.254", "fe80::1", "0.0.0.0", "db.internal", "10.0.0.9:22"}
	if got := o.dialable(listed); !slices.Equal(got, listed[:2]) {
		t.Errorf("dialable = %v, want %v", got, listed[:2])
	}
	s.Machines[0].Spec.ManagementAddress = "127.0.0.2:50000"
	if got := o.dialable(listed); !slices.Equal(got, listed[:4]) {
		t.Errorf("for a tenant on loopback, dialable = %v, want %v", got, listed[:4])
	}
	if got := o.dialable(slices.Repeat(listed, 100)); len(got) != maxMemberAddresses {
		t.Errorf("dialable returned %d addresses, want %d", len(got), maxMemberAddresses)
	}
}

func TestMayHaveInstance(t *testing.T) {
	for name, c := range map[string]struct {
		provider      string
		instances     map[string]string
		deleted, want bool
	}{
		"a stopped VM":      {provider: cloud.ClassAtlas, instances: map[string]string{"10.0.1.0": "w-0"}, want: true},
		"a deleted VM":      {provider: cloud.ClassAtlas, instances: map[string]string{}},
		"another provider":  {provider: "openstack", instances: map[string]string{}, want: true},
		"a deleted machine": {provider: "openstack", deleted: true},
	} {
		s := clustertest.InCloud(clustertest.New().With("w", cloudv1.RoleWorker, 1, 0))
		s.Machines[0].Labels[cloudv1.LabelProvider] = c.provider
		if c.deleted {
			s.Deleting("w-0")
		}
		o := Observer{Stored: s.Snapshot, Instances: c.instances}
		if got := o.mayHaveInstance(s.Machines[0]); got != c.want {
			t.Errorf("%s: mayHaveInstance = %t, want %t", name, got, c.want)
		}
	}
}
