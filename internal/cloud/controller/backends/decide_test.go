package backends

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
)

// controlPlane returns a machine for each letter, on a VM of the same name. In addition to the states of
// [clustertest.Machine], F is failing, D is failing and disconnected, S is on a stopped VM, and M is not on a VM.
func controlPlane(states string) (s *cluster.Snapshot, vms cluster.VMs) {
	s = clustertest.New().Snapshot
	for i, base := range strings.NewReplacer("F", "r", "D", "s", "S", "r", "M", "r").Replace(states) {
		m := clustertest.Machine(i, "cp", cloudv1.RoleControlPlane, base)
		m.Annotations = map[string]string{cluster.AnnotationOrigin: cluster.OriginProvider}
		s.Machines = append(s.Machines, m)
		vm := &cluster.VM{Name: m.Name, Address: cloud.HostOf(m)}
		switch states[i] {
		case 'F', 'D':
			m.Status.APIServerError = "etcd failed"
		case 'S':
			vm.Maintenance = "its VM is stopped"
		case 'M':
			continue
		}
		vms = append(vms, vm)
	}
	return s, vms
}

func TestDecide(t *testing.T) {
	for name, tc := range map[string]struct {
		states, want string
		restoring    bool
	}{
		"healthy":                 {states: "rrr"},
		"one of three":            {states: "rFr", want: "m01"},
		"two of five":             {states: "FrrrF", want: "m00 m04"},
		"the only one":            {states: "F"},
		"half":                    {states: "rrFF"},
		"not observed":            {states: "rDr"},
		"another is disconnected": {states: "rFs"},
		"another is joining":      {states: "rFc"},
		"another is leaving":      {states: "rFg"},
		"another is stopped":      {states: "rFS"},
		"another is not on a VM":  {states: "rFM"},
		"restoring":               {states: "rFr", restoring: true},
	} {
		s, vms := controlPlane(tc.states)
		if tc.restoring {
			s.Restore = &cloud.EtcdRestore{}
		}
		first := decide(s, vms, nil, clustertest.Now)
		d := decide(s, vms, first.failures, clustertest.Now.Add(gracePeriod))
		if strings.Join(d.excluded, " ") != tc.want || d.after != 0 {
			t.Errorf("%s: got %+v, want %q excluded", name, d, tc.want)
		}
	}
}

func TestRecoveryRestartsTheGracePeriod(t *testing.T) {
	var d decision
	for i, step := range []struct {
		states   string
		excluded int
		after    time.Duration
	}{{"rFr", 0, gracePeriod}, {"rFr", 0, gracePeriod / 2}, {"rFr", 1, 0}, {"rrr", 0, 0}, {"rFr", 0, gracePeriod}} {
		s, vms := controlPlane(step.states)
		d = decide(s, vms, d.failures, clustertest.Now.Add(time.Duration(i)*gracePeriod/2))
		if len(d.excluded) != step.excluded || d.after != step.after {
			t.Errorf("step %d: got %+v, want %+v", i, d, step)
		}
	}
}
