package controller

import (
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
)

func TestControlPlaneMachinesAreTakenAwayOneAtATime(t *testing.T) {
	at := time.Unix(0, 0)
	type change = func(stage)
	all := func(changes ...change) change {
		return func(s stage) {
			for _, c := range changes {
				c(s)
			}
		}
	}
	restart := func(slot string, r cloud.Restart) change { return func(s stage) { s.at(slot).Spec.Restart = &r } }
	step := func(slot string, st apply.Step) change {
		return func(s stage) {
			st.Slot, st.Machine = slot, s.at(slot).Name
			s.record.Steps = append(s.record.Steps, st)
		}
	}
	remove := func(slot string, begun bool) change {
		return func(s stage) { s.removing(slot).record.RemovalOf(slot).Begun = begun }
	}
	ill := func(slot string) change { return func(s stage) { s.at(slot).Status.Ready = false } }
	declared := func(n int) change { return func(s stage) { s.groups[0].Spec.Count = n } }
	gone := func(s stage) { s.machines = append(s.machines[:2:2], s.machines[3:]...) }

	// May cp-0 restart, be changed, be removed? May w-0 restart, and be changed?
	for name, c := range map[string]struct {
		change change
		may    string
	}{
		"nothing goes on":                          {all(), "restart change remove worker-restart worker-change"},
		"another restarts":                         {restart("cp-1", cloud.Restart{StartedAt: &at}), "worker-restart worker-change"},
		"another waits for its restart":            {restart("cp-1", cloud.Restart{}), "restart change remove worker-restart worker-change"},
		"the restart of another has failed":        {restart("cp-1", cloud.Restart{StartedAt: &at, FailedAt: &at}), "restart change remove worker-restart worker-change"},
		"another gets a configuration":             {step("cp-1", apply.Step{Kind: workConfigure}), "worker-restart worker-change"},
		"another refused its configuration":        {step("cp-1", apply.Step{Kind: workConfigure, Error: "no"}), "restart change remove worker-restart worker-change"},
		"another was deleted during its change":    {all(step("cp-1", apply.Step{}), func(s stage) { s.at("cp-1").DeletionTimestamp = &at }), "worker-restart worker-change"},
		"another was reset during its change":      {all(step("cp-1", apply.Step{}), ill("cp-1"), func(s stage) { s.at("cp-1").Status.Maintenance = true }), "change remove worker-restart worker-change"},
		"another leaves etcd":                      {remove("cp-1", true), "worker-restart worker-change"},
		"another waits to leave":                   {remove("cp-1", false), "change remove worker-restart worker-change"},
		"another waits to leave, and this is ill":  {all(remove("cp-1", false), ill("cp-0")), "restart change remove worker-restart worker-change"},
		"another restarted, and is to leave":       {all(restart("cp-1", cloud.Restart{StartedAt: &at}), remove("cp-1", false), ill("cp-0")), "worker-restart worker-change"},
		"another is ill":                           {ill("cp-1"), "change remove worker-restart worker-change"},
		"two are ill, this one among them":         {all(ill("cp-0"), ill("cp-1")), "restart change remove worker-restart worker-change"},
		"it restarts itself":                       {restart("cp-0", cloud.Restart{StartedAt: &at}), "restart remove worker-restart worker-change"},
		"it is changed itself":                     {step("cp-0", apply.Step{Kind: workUpgrade}), "change remove worker-restart worker-change"},
		"a worker is changed":                      {step("w-0", apply.Step{Kind: workUpgrade}), "restart change remove worker-change"},
		"two machines on the way to three":         {gone, "change remove worker-restart worker-change"},
		"two machines on the way to one":           {all(gone, declared(1)), "change remove worker-restart worker-change"},
		"two machines, as declared, must go along": {all(gone, declared(2)), "restart change remove worker-restart worker-change"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newStage().with("cp", cloud.RoleControlPlane, 3, 0, 1, 2).with("w", cloud.RoleWorker, 1, 0)
			for _, m := range s.machines {
				m.Status.Ready = true
				s.record.Slots = append(s.record.Slots, slotOf(m))
			}
			c.change(s)
			var may []string
			for _, o := range []struct{ name, waits string }{
				{"restart", s.mayRestart(s.at("cp-0"))}, {"change", s.turn(s.at("cp-0"), changing)}, {"remove", s.turn(s.at("cp-0"), removing)},
				{"worker-restart", s.mayRestart(s.at("w-0"))}, {"worker-change", s.turn(s.at("w-0"), changing)},
			} {
				if o.waits == "" {
					may = append(may, o.name)
				}
			}
			if got := strings.Join(may, " "); got != c.may {
				t.Errorf("may %s, want %s", got, c.may)
			}
		})
	}
}

func TestEtcdNeedsTheLastMembersOfItsQuorum(t *testing.T) {
	s := newStage().with("cp", cloud.RoleControlPlane, 5, 0, 1, 2, 3, 4)
	for name, c := range map[string]struct {
		members, answer int
		needs           bool
	}{
		"three of three": {3, 3, false}, "two of three": {3, 2, true}, "one that is all": {1, 1, false}, "two that are all": {2, 2, false},
		"four of five": {5, 4, false}, "three of five": {5, 3, true}, "nobody answers": {3, 0, false}, "it has yet to join": {0, 1, false},
	} {
		seen := survey{answer: s.machines[:c.answer]}
		for _, m := range s.machines[:c.members] {
			seen.members = append(seen.members, member{PeerURLs: []string{"https://" + m.Spec.ManagementAddress + ":2380"}})
		}
		if why := seen.needs(s.machines[0]); (why != "") != c.needs {
			t.Errorf("%s: %q", name, why)
		}
	}
}
