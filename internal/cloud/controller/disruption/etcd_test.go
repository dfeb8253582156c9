package disruption

import (
	"fmt"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// observe builds an observation with one machine per letter. Machine i has member i+1.
//
//	h healthy   s sick   l learner   n not a member   x not a member, dead and being removed
func observe(states string) (e Etcd) {
	for i, state := range states {
		m, id := clustertest.Machine(i, "cp", cloudv1.RoleControlPlane, 'r'), uint64(i+1)
		r := Report{Machine: m, Problem: "down"}
		switch state {
		case 'h':
			r.ID, r.Problem = id, ""
		case 'x':
			m.Status.Stage, m.Status.Connected, m.Status.DisconnectedAt = cloudv1.StageRemoving, false, &clustertest.Now
		}
		if state != 'n' && state != 'x' {
			m.Status.EtcdMemberID = fmt.Sprintf("%016x", id)
			e.Members = append(e.Members, machineapi.EtcdMember{
				ID: id, Name: m.Status.Network.Hostname, PeerURLs: []string{fmt.Sprintf("https://10.0.0.%d:2380", i)}, Learner: state == 'l',
			})
		}
		e.Reports = append(e.Reports, r)
	}
	if !strings.Contains(states, "h") {
		e.Members = nil
	}
	return e
}

func TestQuorumBlocker(t *testing.T) {
	// The operation is on the first machine, which is ready if its member is healthy.
	for states, want := range map[string]struct{ reboot, remove bool }{
		"h": {true, false}, "hh": {true, true}, "hhh": {true, true},
		"hhs": {false, false}, "shh": {true, true}, "sss": {true, false},
		"hhhs": {false, true}, "hhhhs": {true, true}, "hhhss": {false, false}, "shhhs": {true, true},
		"hl": {false, false}, "lh": {true, true}, "hhl": {false, true},
		"hhn": {false, true}, "nhh": {true, true}, "hhx": {true, true},
		// There is a quorum, so one of the members that did not respond is part of it.
		"ssh": {false, false},
	} {
		e := observe(states)
		for op, allowed := range map[Operation]bool{Restart: want.reboot, Update: want.reboot, Remove: want.remove} {
			if got := e.QuorumBlocker(e.Reports[0].Machine, op, states[0] == 'h'); (got == "") != allowed {
				t.Errorf("%s, first machine %s: blocker = %q, want allowed = %v", states, op, got, allowed)
			}
		}
	}
	if e := observe("sss"); e.QuorumBlocker(e.Reports[0].Machine, Update, true) == "" {
		t.Error("a ready machine may be updated although etcd was not observed")
	}
}

// The machine that is to be removed may be the one that the quorum lacks.
func TestBlockerWithoutQuorumNamesRemedies(t *testing.T) {
	e := observe("ss")
	got := e.QuorumBlocker(e.Reports[0].Machine, Remove, false)
	for _, want := range []string{e.Reports[0].Machine.Name, e.Reports[1].Machine.Name, "freehold restore tenant"} {
		if !strings.Contains(got, want) {
			t.Errorf("%q is missing from %q", want, got)
		}
	}
}

func TestMemberOf(t *testing.T) {
	status := func(e *Etcd, i int) *cloudv1.MachineStatus { return &e.Reports[i].Machine.Status }
	swap := func(e *Etcd) {
		e.Members[0].PeerURLs, e.Members[1].PeerURLs = e.Members[1].PeerURLs, e.Members[0].PeerURLs
	}
	for name, c := range map[string]struct {
		change    func(*Etcd)
		want      uint64
		ambiguous bool
	}{
		"addresses swapped": {change: swap, want: 1},
		"reported ID is new": {change: func(e *Etcd) {
			e.Reports[0].ID, e.Members[0].ID = 9, 9
			e.Members[0].Name, e.Members[0].PeerURLs = "", nil
		}, want: 9},
		"removed, and a peer has its hostname and address": {change: func(e *Etcd) {
			swap(e)
			e.Members[1].Name, e.Members = e.Members[0].Name, e.Members[1:]
		}},
		"never reported":              {change: func(e *Etcd) { status(e, 0).EtcdMemberID = "" }, want: 1},
		"never reported, but swapped": {change: func(e *Etcd) { swap(e); status(e, 0).EtcdMemberID = "" }, want: 1},
		"rejoined unobserved":         {change: func(e *Etcd) { e.Members[0].ID = 9 }, want: 9},
		"neither reported, and swapped": {change: func(e *Etcd) {
			swap(e)
			status(e, 0).EtcdMemberID, status(e, 1).EtcdMemberID = "", ""
		}, ambiguous: true},
		"neither reported, one member for one hostname": {change: func(e *Etcd) {
			e.Members = e.Members[1:]
			status(e, 0).Network.Hostname = e.Members[0].Name
			status(e, 0).EtcdMemberID, status(e, 1).EtcdMemberID = "", ""
		}, ambiguous: true},
	} {
		e := observe("sshhh")
		c.change(&e)
		if got, err := e.MemberOf(e.Reports[0].Machine); got != c.want || (err != nil) != c.ambiguous {
			t.Errorf("%s: member %d, error %v; want %d", name, got, err, c.want)
		}
	}
}
