package machineapi

import "testing"

func TestEtcdProblem(t *testing.T) {
	for name, c := range map[string]struct {
		leader  uint64
		learner bool
		errs    []string
		healthy bool
	}{
		"follower":       {leader: 2, healthy: true},
		"no leader":      {},
		"learner":        {leader: 2, learner: true},
		"corrupt":        {leader: 2, errs: []string{"memberID:1 alarm:CORRUPT "}},
		"corrupt peer":   {leader: 2, errs: []string{"memberID:12 alarm:CORRUPT "}, healthy: true},
		"out of space":   {leader: 2, errs: []string{"memberID:1 alarm:NOSPACE "}, healthy: true},
		"any other kind": {leader: 2, errs: []string{"etcdserver: stopped"}},
	} {
		if got := etcdProblem(1, c.leader, c.learner, c.errs); (got == "") != c.healthy {
			t.Errorf("%s: problem = %q", name, got)
		}
	}
}
