package cluster_test

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
)

func TestCheckLimit(t *testing.T) {
	type change = func(clustertest.Builder)
	restarting := func(slot string) change {
		return func(s clustertest.Builder) { s.At(slot).Spec.Restart = &cloudv1.Restart{StartedAt: &clustertest.Now} }
	}
	draining := func(slot string) change {
		return func(s clustertest.Builder) { s.At(slot).Status.Drain = &cloudv1.Drain{Phase: cloudv1.DrainEvicting} }
	}
	dead := func(slot string) change {
		return func(s clustertest.Builder) {
			s.At(slot).Status = cloudv1.MachineStatus{DisconnectedAt: new(time.Now().Add(-time.Hour))}
		}
	}
	booting := func(s clustertest.Builder) { s.At("w-1").Status.Ready = false }
	removing := func(r cluster.Removal) change {
		r.Slot = "w-1"
		return func(s clustertest.Builder) { s.Removals.Entries = []cluster.Removal{r} }
	}
	inCloud := func(s clustertest.Builder) { clustertest.InCloud(s) }
	destroyable := removing(cluster.Removal{Committed: true, Destroyable: true})
	destroyFailed := func(s clustertest.Builder) {
		s.At("w-1").Status.Stage = cloudv1.StageRemoving
		s.At("w-1").Status.Ready = false
		s.Apply.Failures = 1
	}
	cutOff := func(s clustertest.Builder) {
		for _, m := range s.Members("w") {
			m.Status.Ready = false
			m.Status.NodeUnreachable = true
		}
	}
	restartFailed := func(s clustertest.Builder) {
		s.At("w-1").Spec.Restart = &cloudv1.Restart{StartedAt: &clustertest.Now, FailedAt: &clustertest.Now}
		s.At("w-1").Status.LastError = "not ready"
	}
	recoveredSince := func(s clustertest.Builder) {
		s.At("w-1").Status.Conditions = []meta.Condition{{Type: meta.ConditionReady, LastTransitionTime: clustertest.Now.AddDate(0, 1, 0)}}
	}
	upgradeFailed := func(s clustertest.Builder) {
		s.At("w-0").Status.Stage = cloudv1.StageUpdating
		s.At("w-0").Status.Ready = false
	}
	limit2 := func(s clustertest.Builder) { s.Group("w").Spec.MaxUnavailable = 2 }
	override := func(s clustertest.Builder) {
		s.Tenant.Status.Halts = s.Halts()
		s.Tenant.Status.Halts[0].Response = cloudv1.ResponseOverride
	}
	for name, c := range map[string]struct {
		slot         string // the machine to restart
		changes      []change
		waits, halts bool
	}{
		"all in service":                   {"w-0", nil, false, false},
		"another restart":                  {"w-0", []change{restarting("w-1")}, true, false},
		"a control-plane restart":          {"w-0", []change{restarting("cp-0")}, true, false},
		"another drain":                    {"w-0", []change{draining("w-1")}, true, false},
		"two drains":                       {"w-0", []change{draining("w-0"), draining("w-1")}, false, false},
		"a queued removal":                 {"w-0", []change{removing(cluster.Removal{})}, false, false},
		"a reset":                          {"w-0", []change{removing(cluster.Removal{Committed: true})}, true, false},
		"a finished reset":                 {"w-0", []change{destroyable}, false, false},
		"an instance yet to be destroyed":  {"w-0", []change{inCloud, destroyable}, true, false},
		"a failure to destroy it":          {"w-0", []change{inCloud, destroyable, destroyFailed}, true, true},
		"an override of that failure":      {"w-0", []change{inCloud, destroyable, destroyFailed, override}, false, true},
		"a dead instance to be destroyed":  {"w-0", []change{inCloud, destroyable, dead("w-1")}, false, false},
		"a reset that is never confirmed":  {"w-0", []change{removing(cluster.Removal{Committed: true}), dead("w-1")}, false, false},
		"a brief fault":                    {"w-0", []change{booting}, true, false},
		"a lasting fault":                  {"w-0", []change{dead("w-1")}, true, true},
		"an override":                      {"w-0", []change{dead("w-1"), override}, false, true},
		"a fault after an override":        {"w-0", []change{dead("w-1"), override, dead("w-2")}, true, true},
		"a restart after an override":      {"w-0", []change{dead("w-1"), override, restarting("w-2")}, true, true},
		"a repair":                         {"w-1", []change{booting, dead("w-2")}, false, false},
		"a drain after a failed upgrade":   {"w-0", []change{upgradeFailed, draining("w-0"), restarting("w-1")}, true, false},
		"all cut off":                      {"w-0", []change{cutOff}, false, false},
		"all cut off, another restart":     {"w-0", []change{cutOff, restarting("w-1")}, true, false},
		"all cut off, a failed restart":    {"w-0", []change{cutOff, restartFailed}, true, true},
		"all cut off, an old failure":      {"w-0", []change{cutOff, restartFailed, recoveredSince}, false, false},
		"room for two":                     {"w-0", []change{limit2, dead("w-1")}, false, false},
		"no room for three":                {"w-0", []change{limit2, draining("w-0"), dead("w-1"), restarting("w-2")}, true, false},
		"control plane, restarting worker": {"cp-0", []change{restarting("w-1")}, true, false},
		"control plane, dead worker":       {"cp-0", []change{dead("w-1")}, false, false},
	} {
		s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 1, 0).With("w", cloudv1.RoleWorker, 3, 0, 1, 2)
		s.Bootstrap.Done = true
		s.Tenant.Status.APIReady = true
		s.Apply.Slots = []string{"cp-0", "w-0", "w-1", "w-2"}
		m := s.At(c.slot)
		m.Spec.Restart = &cloudv1.Restart{ID: "a"}
		for _, change := range c.changes {
			change(s)
		}
		if err, halts := s.CheckLimit(m), s.Halts(); (err != nil) != c.waits || (len(halts) > 0) != c.halts {
			t.Errorf("%s: error = %v, halts = %v; want to wait: %t, to halt: %t", name, err, halts, c.waits, c.halts)
		}
	}
}
