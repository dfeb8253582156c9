package migrations

import (
	"errors"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
)

// TestDecide covers what the simulated hosts do not, such as the phases around the switch.
func TestDecide(t *testing.T) {
	now := time.Now()
	running := func(mode metalv1.MigrationMode, phase metalv1.MigrationPhase, edits ...func(*metalv1.Migration)) response {
		m := &metalv1.Migration{Mode: mode, Status: metalv1.MigrationRunning, Phase: phase}
		for _, edit := range edits {
			edit(m)
		}
		return response{to: get, migration: m}
	}
	refused := func(to request, code string) response {
		return response{to: to, err: &metal.Error{Code: code}}
	}
	stuck := func(m *metalv1.Migration) { m.Error = &metalv1.Fault{Message: "no"} }
	ran := func(m *metalv1.Migration) { m.DowntimeMS = new(int64(1)) }
	large := func(m *metalv1.Migration) { m.Transfers = []metalv1.Transfer{{TotalMiB: 1 << 20}} }
	for _, c := range []struct {
		name, given string
		response    response
		phase       atlasv1.MigrationPhase
		host        string
		send        request
		poll        time.Duration
	}{
		{"long copy", "", running("live", "copying", large), "Copying", "", none, slowPoll},
		{"near the switch", "", running("live", "copying"), "Copying", "", none, switchPoll},
		{"live handover", "", running("live", "starting"), "Switching", "h2", none, fastPoll},
		{"cold start can roll back", "", running("cold", "starting"), "Switching", "", none, fastPoll},
		{"cancel while stopping", "canceled", running("cold", "stopping"), "Switching", "", cancel, slowPoll},
		{"too late to cancel", "canceled", running("live", "starting", stuck), "Switching", "h2", none, fastPoll},
		{"deleted VM does not start", "deleted", running("live", "starting", stuck), "Switching", "h2", abort, fastPoll},
		{"source lost after the last copy", "lost", running("cold", "starting"), "Switching", "", none, fastPoll},
		{"source lost in a rollback", "lost", running("cold", "rollback"), "RollingBack", "", forceAbort, fastPoll},
		{"source lost after the guest ran", "lost", running("live", "rollback", ran), "RollingBack", "", forceFinish, fastPoll},
		{"aborted after the switch", "switched", response{to: get, migration: &metalv1.Migration{Status: "aborted"}}, "Failed", "h1", none, errorPoll},
		{"cancel before the request", "canceled", refused(get, "not_found"), "Copying", "", create, errorPoll},
		{"source lost before the request", "lost", refused(get, "not_found"), "Failed", "", none, errorPoll},
		{"record lost after the switch", "switched", refused(get, "not_found"), "Copying", "", reclaim, errorPoll},
		{"both records expired", "switched", refused(reclaim, "not_found"), "Completed", "h2", none, errorPoll},
		{"source was never locked", "", refused(reclaim, "not_found"), "Failed", "h1", none, errorPoll},
		{"source does not respond", "", response{to: reclaim, err: errors.New("EOF")}, "RollingBack", "", none, errorPoll},
		{"destination is busy", "", refused(create, "unavailable"), "Copying", "", none, fastPoll},
	} {
		host := &atlas.Host{}
		atlas.SetCondition(&host.Status.Readiness, meta.ConditionReady, true, "", "")
		s := state{migration: &atlas.Migration{}, vm: &atlas.VM{}, source: host, destination: host}
		s.migration.Status, s.vm.Status.Host = atlasv1.MigrationStatus{Phase: "Copying", Source: "h1", Destination: "h2"}, "h1"
		switch c.given {
		case "canceled":
			s.migration.DeletionTimestamp = &now
		case "deleted":
			s.vm.DeletionTimestamp = &now
		case "lost":
			s.source = nil
		case "switched":
			s.vm.Status.Host = "h2"
		}
		if p := decide(s, c.response, now); p.status.Phase != c.phase || p.host != c.host || p.send != c.send || p.poll != c.poll {
			t.Errorf("%s: got phase %s, host %q, request %d, poll %v; want %s, %q, %d, %v",
				c.name, p.status.Phase, p.host, p.send, p.poll, c.phase, c.host, c.send, c.poll)
		}
	}
}

func TestGroupWait(t *testing.T) {
	member := func(name string, power atlasv1.PowerState, state atlasv1.State, migration string) *atlas.VM {
		vm := &atlas.VM{Status: atlasv1.VirtualMachineStatus{State: state, Migration: migration}}
		vm.Name, vm.Spec.Power = name, power
		return vm
	}
	up, stopped := member("a", "running", "Running", "own"), member("a", "stopped", "Stopped", "")
	for _, c := range []struct {
		vm, other *atlas.VM
		want      string
	}{
		{up, member("b", "running", "Running", ""), ""},
		{up, member("b", "stopped", "Stopped", ""), ""},
		{up, member("b", "running", "Pending", ""), ""},
		{up, member("b", "running", "Stopped", ""), "is Stopped"},
		{up, member("b", "running", "Unknown", ""), "is Unknown"},
		{stopped, member("b", "running", "Unknown", ""), ""},
		{stopped, member("b", "running", "Running", "m"), "is moving"},
	} {
		if got := groupWait(c.vm, []*atlas.VM{c.vm, c.other}); (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%s with %+v: got %q, want %q", c.vm.Status.State, c.other.Status, got, c.want)
		}
	}
}

func TestResizeOmitsASharedDisk(t *testing.T) {
	s := state{migration: &atlas.Migration{Status: atlasv1.MigrationStatus{Source: "h1", Destination: "h2"}}, vm: &atlas.VM{}}
	s.vm.Spec.MemoryMiB = 2048
	s.vm.Status.SharedDisk = true
	atlas.Reserve(s.vm, "h1", atlasv1.Resources{MemoryMiB: 1024, DiskMiB: 1024})
	atlas.Reserve(s.vm, "h2", atlasv1.Resources{MemoryMiB: 2048, DiskMiB: 4096})
	if got, want := *s.resize(), (metalv1.Resize{MemoryMiB: 2048}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
