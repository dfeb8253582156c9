package rollout

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/testkit/property"
)

// newTestState returns healthy nodes. Group "cp" is the control plane, and the outdated slots need a
// new configuration.
func newTestState(slots, outdated string) *state {
	r := &state{now: time.Unix(1000, 0), settle: time.Second, timeout: time.Minute}
	for slot := range strings.FieldsSeq(slots) {
		s := &node{slot: slot, group: slot[:len(slot)-2], controlPlane: strings.HasPrefix(slot, "cp"), reachable: true, healthy: true, bootID: "a", machine: &cloud.Machine{}}
		s.machine.Name = slot
		s.machine.Labels = map[string]string{cloudv1.LabelNodeGroup: s.group}
		if s.controlPlane {
			s.machine.Labels[cloudv1.LabelRole] = string(cloudv1.RoleControlPlane)
		}
		if slices.Contains(strings.Fields(outdated), slot) {
			s.needs = change{kind: changeConfig, target: "new"}
		}
		r.nodes = append(r.nodes, s)
	}
	return r.observeEtcd()
}

// observeEtcd gives each control-plane node a member that is as healthy as the node.
func (r *state) observeEtcd() *state {
	r.etcd = disruption.Etcd{}
	for i, n := range r.nodes {
		if !n.controlPlane {
			continue
		}
		report := disruption.Report{Machine: n.machine, ID: uint64(i + 1)}
		if !n.healthy {
			report.Problem = "down"
		}
		r.etcd.Reports = append(r.etcd.Reports, report)
		r.etcd.Members = append(r.etcd.Members, machineapi.EtcdMember{ID: report.ID})
	}
	if voters, healthy := r.etcd.Voters(); healthy <= voters/2 {
		r.etcd.Members = nil
	}
	return r
}

func (r *state) at(slot string) *node {
	return r.nodes[slices.IndexFunc(r.nodes, func(s *node) bool { return s.slot == slot })]
}

func (r *state) down(slots ...string) *state {
	for _, slot := range slots {
		s := r.at(slot)
		s.reachable, s.healthy = false, false
	}
	return r.observeEtcd()
}

func (r *state) step(slot string, s cluster.Step) *state {
	if s.Kind == "" {
		s.Kind, s.Target = changeConfig, "new"
	}
	if s.Since.IsZero() {
		s.Since = r.now.Add(-10 * time.Second)
	}
	r.at(slot).step = &s
	return r
}

func TestRebootDuringDrainIsNotTakenForTheUpgrade(t *testing.T) {
	for _, slot := range []string{"cp-0", "w-0"} {
		r := newTestState("cp-0 w-0", "")
		r.step(slot, cluster.Step{Kind: changeTalos, Target: "1.12.7", Draining: true, BootID: "earlier"})
		r.at(slot).needs = upgradeTo("1.12.7", "")
		if d := r.decide(); len(d.start) != 1 {
			t.Errorf("the upgrade of %s does not continue: %+v", slot, d)
		}
	}
}

func TestRepairOfAPairEndsWhenItsQuorumReturns(t *testing.T) {
	for _, hasQuorum := range []bool{false, true} {
		r := newTestState("cp-0 cp-1", "cp-0").step("cp-0", cluster.Step{Draining: true})
		if !hasQuorum {
			r.etcd = disruption.Etcd{}
		}
		r.at("cp-0").healthy = false
		r.at("cp-0").pairWait = "a third is wanted"
		if d := r.decide(); (len(d.start) == 0) != hasQuorum || (len(d.done) == 1) != hasQuorum {
			t.Errorf("quorum: %t, decision: %+v", hasQuorum, d)
		}
	}
}

func TestWorkersThatAreCutOffAreChangedOneAtATime(t *testing.T) {
	r := newTestState("cp-0 w-0 w-1 w-2", "w-0 w-1 w-2")
	for _, n := range r.nodes[1:] {
		n.healthy = false
		n.machine.Status.NodeUnreachable = true
	}
	if d := r.decide(); len(d.start) != 1 {
		t.Errorf("%d workers start, want 1", len(d.start))
	}
}

func TestDecide(t *testing.T) {
	sent := time.Unix(995, 0)
	for name, c := range map[string]struct {
		state   *state
		start   string
		blocker string // substring
	}{
		"up to date":                            {newTestState("cp-0 cp-1 cp-2 w-0", ""), "", ""},
		"the control plane first, one machine":  {newTestState("cp-0 cp-1 cp-2 w-0", "cp-0 cp-1 w-0"), "cp-0", ""},
		"then workers, one in the tenant":       {newTestState("cp-0 a-0 a-1 b-0 b-1", "a-0 a-1 b-0 b-1"), "a-0", ""},
		"a single control plane":                {newTestState("cp-0", "cp-0"), "cp-0", ""},
		"no quorum without it":                  {newTestState("cp-0 cp-1 cp-2", "cp-0 cp-1 cp-2").down("cp-2"), "", "no quorum"},
		"quorum of five without two":            {newTestState("cp-0 cp-1 cp-2 cp-3 cp-4", "cp-0").down("cp-4"), "cp-0", ""},
		"etcd not responding":                   {func() *state { r := newTestState("cp-0 cp-1 cp-2", "cp-0"); r.etcd.Members = nil; return r }(), "", "not responding"},
		"step in progress":                      {newTestState("cp-0 cp-1 cp-2 w-0", "cp-0 cp-1 w-0").step("cp-0", cluster.Step{Sent: sent}), "", ""},
		"delivery unconfirmed":                  {newTestState("cp-0 cp-1 cp-2", "cp-0 cp-1").step("cp-0", cluster.Step{}), "cp-0", ""},
		"failed, in backoff":                    {newTestState("cp-0 cp-1 cp-2", "cp-0 cp-1").step("cp-0", cluster.Step{Error: "no", RetryAt: time.Unix(1001, 0)}), "", ""},
		"failed, backoff over":                  {newTestState("cp-0 cp-1 cp-2", "cp-0 cp-1").step("cp-0", cluster.Step{Error: "no", RetryAt: time.Unix(999, 0)}), "cp-0", ""},
		"failed, then spec changed":             {newTestState("cp-0 cp-1 cp-2", "cp-0 cp-1").step("cp-0", cluster.Step{Target: "old", Kind: changeConfig, Since: time.Unix(1000, 0), Error: "no", RetryAt: time.Unix(2000, 0)}), "cp-0", ""},
		"API server upgrade reverted":           {newTestState("cp-0 cp-1 cp-2", "cp-0").step("cp-0", cluster.Step{Kind: changeAPIServer, Sent: sent, Settle: time.Hour}), "cp-0", ""},
		"a worker that failed stops the others": {newTestState("cp-0 w-0 w-1 v-0", "w-0 w-1 v-0").step("w-0", cluster.Step{Error: "no", RetryAt: time.Unix(2000, 0)}), "", ""},
		"an unavailable worker counts":          {func() *state { r := newTestState("cp-0 w-0 w-1", "w-0"); r.at("w-1").healthy = false; return r }(), "", "unavailable"},
		"an unreachable worker counts":          {newTestState("cp-0 w-0 w-1", "w-0").down("w-1"), "", "unreachable"},
	} {
		t.Run(name, func(t *testing.T) {
			d := c.state.decide()
			var start []string
			for _, s := range d.start {
				start = append(start, s.slot)
			}
			if got := strings.Join(start, " "); got != c.start || !strings.Contains(d.blocker, c.blocker) || c.blocker == "" && d.blocker != "" && c.start == "" && len(d.failed) == 0 {
				t.Errorf("start = %q, blocker = %q, failed = %v", got, d.blocker, d.failed)
			}
		})
	}
}

func TestRolloutProtectsWorkloads(t *testing.T) {
	sent := time.Unix(995, 0)
	failed := cluster.Step{Sent: sent, Error: "no", BootID: "a"}
	superseded := cluster.Step{Kind: changeConfig, Target: "old", Sent: sent, Error: "no", BootID: "a"}
	draining := cluster.Step{Draining: true}
	limits := func(a, b int) func(*state) {
		return func(r *state) { r.maxUnavailable = map[string]int{"a": a, "b": b} }
	}
	responded := func(response cloudv1.HaltResponse) func(*state) {
		return func(r *state) { r.step("a-0", failed).at("a-0").response = response }
	}
	failingChecks := func(r *state) { r.failingChecks = &cluster.Hold{Reason: cloudv1.HaltHealthCheckFailed} }
	for name, c := range map[string]struct {
		outdated string
		arrange  func(*state)
		start    string
		hold     cloudv1.HaltReason
	}{
		"a higher limit spans groups": {"a-0 b-0 b-1", limits(2, 2), "a-0 b-0", ""},
		"the lowest limit applies":    {"a-0 b-0 b-1", limits(1, 3), "a-0", ""},
		"a dead worker":               {"a-0", func(r *state) { r.down("b-0") }, "", cloudv1.HaltMachinesUnavailable},
		"a dead control plane":        {"a-0", func(r *state) { r.down("cp-2") }, "", cloudv1.HaltMachinesUnavailable},
		"an excused worker":           {"a-0 a-1", func(r *state) { r.down("b-0").excused = []string{"b-0"} }, "a-0", ""},
		"a restart":                   {"a-0", func(r *state) { r.at("b-0").machine.Spec.Restart = &cloudv1.Restart{StartedAt: &sent} }, "", ""},
		"a removal": {"a-0", func(r *state) {
			r.otherOutages = []cluster.Outage{{Machine: &cloud.Machine{}, Cause: cluster.OutageOperation}}
		}, "", ""},
		"the control plane waits for a worker's step": {"cp-0 a-0 a-1", func(r *state) { r.step("a-0", cluster.Step{Sent: sent, BootID: "a"}) }, "", ""},
		"a blocked drain stops the others": {"a-0 a-1", func(r *state) {
			limits(2, 2)(r)
			r.step("a-0", cluster.Step{Draining: true}).at("a-0").machine.Status.Drain = &cloudv1.Drain{Phase: cloudv1.DrainEvicting, Blocked: cloudv1.HaltDrainBlocked}
		}, "a-0", ""},
		"a failure waits":     {"a-0 a-1", responded(""), "", ""},
		"a retry":             {"a-0 a-1", responded(cloudv1.ResponseRetry), "a-0", ""},
		"an override":         {"a-0 a-1", responded(cloudv1.ResponseOverride), "a-1", ""},
		"a retry has a limit": {"a-0", func(r *state) { responded(cloudv1.ResponseRetry)(r.down("b-0")) }, "", cloudv1.HaltMachinesUnavailable},
		"an edit goes only to the broken worker": {"cp-0 a-0 a-1", func(r *state) {
			limits(3, 3)(r)
			r.step("a-0", superseded).at("a-0").healthy = false
		}, "a-0", ""},
		"an edit waits for an unreachable broken worker": {"a-0 a-1", func(r *state) {
			limits(3, 3)(r)
			r.step("a-0", superseded).down("a-0")
		}, "", ""},
		"a worker dies during a drain":     {"a-0", func(r *state) { r.step("a-0", draining).down("b-0") }, "", cloudv1.HaltMachinesUnavailable},
		"an excused worker during a drain": {"a-0", func(r *state) { r.step("a-0", draining).down("b-0").excused = []string{"b-0"} }, "a-0", ""},
		"drains wait for neither each other nor checks": {"a-0 a-1", func(r *state) {
			limits(2, 2)(r)
			failingChecks(r.step("a-0", draining).step("a-1", draining))
		}, "a-0 a-1", ""},
		"a worker dies during two drains": {"a-0 a-1", func(r *state) {
			limits(2, 2)(r)
			r.step("a-0", draining).step("a-1", draining).down("b-0")
		}, "a-0", ""},
		"a retry lets the step in progress finish": {"cp-0 cp-1", func(r *state) {
			n := r.step("cp-0", failed).step("cp-1", draining).at("cp-0")
			n.response = cloudv1.ResponseRetry
			n.blocker = "cp-1 is being updated"
		}, "cp-1", ""},
		"an edit after an override keeps the step of a dead API server": {"cp-0 cp-1", func(r *state) {
			n := r.step("cp-0", superseded).at("cp-0")
			n.response = cloudv1.ResponseOverride
			n.step.Serving = true
			n.healthy = false
		}, "cp-0", ""},
		"an override of checks admits one worker": {"a-0 a-1", func(r *state) {
			limits(2, 2)(r)
			failingChecks(r)
			r.checksWaived = true
		}, "a-0", cloudv1.HaltHealthCheckFailed},
		"checks gate the control plane": {"cp-0", failingChecks, "", cloudv1.HaltHealthCheckFailed},
		"checks gate workers":           {"a-0", failingChecks, "", cloudv1.HaltHealthCheckFailed},
		"checks do not gate a repair": {"a-0", func(r *state) {
			failingChecks(r)
			r.at("a-0").healthy = false
		}, "a-0", ""},
	} {
		t.Run(name, func(t *testing.T) {
			r := newTestState("cp-0 cp-1 cp-2 a-0 a-1 b-0 b-1", c.outdated)
			c.arrange(r)
			d := r.decide()
			var start []string
			for _, n := range d.start {
				start = append(start, n.slot)
			}
			hold := cmp.Or(d.hold, &cluster.Hold{}).Reason
			if got := strings.Join(start, " "); got != c.start || hold != c.hold || len(d.done)+len(d.failed) > 0 {
				t.Errorf("start = %q, hold = %q, decision = %+v; want %q and %q", got, hold, d, c.start, c.hold)
			}
		})
	}
}

func TestUpgradeWaitsForSnapshot(t *testing.T) {
	unhealthy := func(slot string) *state {
		r := newTestState("cp-0 w-0", "")
		r.at(slot).healthy = false
		return r
	}
	timedOut := unhealthy("cp-0").observeEtcd()
	timedOut.etcdWasReady = true
	for name, c := range map[string]struct {
		state   *state
		upgrade string // the slot that needs a Talos upgrade
		start   []string
		request bool
	}{
		"control plane":               {state: newTestState("cp-0 w-0", "w-0"), upgrade: "cp-0", request: true},
		"worker":                      {state: newTestState("cp-0 w-0 w-1", "w-1"), upgrade: "w-0", request: true},
		"another group is configured": {state: newTestState("cp-0 a-0 b-0", "b-0"), upgrade: "a-0", start: []string{"b-0"}, request: true},
		"not its turn":                {state: newTestState("cp-0 w-0", "cp-0"), upgrade: "w-0", start: []string{"cp-0"}},
		"no quorum":                   {state: newTestState("cp-0 cp-1 cp-2", "").down("cp-2"), upgrade: "cp-0"},
		"unhealthy worker":            {state: unhealthy("w-0"), upgrade: "w-0", request: true},
		"unhealthy, but etcd works":   {state: unhealthy("cp-0"), upgrade: "cp-0", request: true},
		"a query of etcd has failed":  {state: timedOut, upgrade: "cp-0", request: true},
		"may repair etcd":             {state: unhealthy("cp-0").observeEtcd(), upgrade: "cp-0", start: []string{"cp-0"}},
	} {
		t.Run(name, func(t *testing.T) {
			c.state.maxUnavailable = map[string]int{"a": 2, "b": 2}
			c.state.snapshotBlocker = "no snapshot"
			c.state.at(c.upgrade).needs = change{kind: changeTalos, target: "new"}
			d := c.state.decide()
			var start []string
			for _, n := range d.start {
				start = append(start, n.slot)
			}
			waits := d.blocker == "no snapshot"
			if !slices.Equal(start, c.start) || d.requestSnapshot != c.request || waits != c.request {
				t.Errorf("start = %q, requestSnapshot = %v, blocker = %q", start, d.requestSnapshot, d.blocker)
			}
		})
	}
}

func TestStepCompletion(t *testing.T) {
	now := time.Unix(1000, 0)
	for name, c := range map[string]struct {
		change func(*node)
		over   bool
		failed bool
	}{
		"changed and ready":      {func(*node) {}, true, false},
		"not ready":              {func(s *node) { s.healthy = false }, false, false},
		"timed out":              {func(s *node) { s.healthy, s.step.Since = false, now.Add(-time.Hour) }, false, true},
		"not settled":            {func(s *node) { s.step.Sent = now }, false, false},
		"response lost":          {func(s *node) { s.step.Sent = time.Time{} }, false, false},
		"response lost, settled": {func(s *node) { s.step.Sent, s.step.Since = time.Time{}, now.Add(-30*time.Second) }, true, false},
		"reboot pending":         {func(s *node) { s.step.Reboots = true }, false, false},
		"rebooted":               {func(s *node) { s.step.Reboots, s.bootID = true, "b" }, true, false},
		"rebooted unchanged": {func(s *node) {
			s.step.Reboots, s.bootID, s.needs = true, "b", change{kind: changeConfig, target: "new"}
		}, false, true},
		"response lost, rebooted unchanged": {func(s *node) {
			s.step.Kind = changeTalos
			s.step.Sent, s.bootID, s.needs = time.Time{}, "b", change{kind: changeTalos, target: "new"}
		}, false, true},
		"failed, then recovered": {func(s *node) { s.step.Error = "no" }, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			r := newTestState("cp-0", "").step("cp-0", cluster.Step{Sent: now.Add(-5 * time.Second), BootID: "a"})
			r.longestSettle = 30 * time.Second
			c.change(r.nodes[0])
			if d := r.decide(); (len(d.done) == 1) != c.over || (len(d.failed) == 1) != c.failed {
				t.Errorf("done %v, failed %v", d.done, d.failed)
			}
		})
	}
}

func TestFailedUpgradeHoldsKubelet(t *testing.T) {
	for _, kind := range []string{changeTalos, changeAPIServer} {
		r := newTestState("cp-0 cp-1 cp-2", "cp-0").step("cp-0", cluster.Step{Kind: kind, Target: "old", Error: "not ready"})
		n := r.at("cp-0")
		n.desired = access.Desired{Digest: "new", Images: talos.Images{Kubelet: "kubelet:v1.36.0", APIServer: "kube-apiserver:v1.36.0"}}
		has := machineapi.Observation{ConfigDigest: "old", TalosVersion: "1.12.6", KubernetesVersion: "1.35.0", APIServerVersion: "1.36.0"}
		if next := n.nextChange(has); next.kind != changeConfig {
			t.Errorf("healthy after a %s step: next change is %+v, want the kubelet", kind, next)
		}
		n.healthy = false
		n.needs = n.nextChange(has)
		if d := r.observeEtcd().decide(); len(d.start) != 1 || d.start[0].needs.kind != changeAPIServer {
			t.Errorf("after a failed %s step: started %d nodes with %+v, want the API server", kind, len(d.start), n.needs)
		}
	}
}

func TestDowngradeDoesNotHoldKubelet(t *testing.T) {
	r := newTestState("cp-0 cp-1 cp-2", "").step("cp-0", cluster.Step{Kind: changeConfig, Target: "upgraded"})
	n := r.at("cp-0")
	n.healthy = false
	n.desired = access.Desired{Digest: "reverted", Images: talos.Images{Kubelet: "kubelet:v1.35.0", APIServer: "kube-apiserver:v1.35.0"}}
	n.needs = n.nextChange(machineapi.Observation{ConfigDigest: "upgraded", TalosVersion: "1.12.6", KubernetesVersion: "1.35.1", APIServerVersion: "1.35.1"})
	if d := r.observeEtcd().decide(); len(d.start) != 1 || n.needs.kind != changeConfig {
		t.Errorf("started %d nodes with %+v, want the entire configuration", len(d.start), n.needs)
	}
}

// modelNode accepts changes, is down for a while after each, and fails at random.
type modelNode struct {
	node
	has       map[string]string // by kind of change
	downtime  int               // ticks until it is up
	broken    bool              // down because of a fault
	refuses   bool
	voting    bool
	disrupted bool // down because of the rollout
}

// Under random faults, a rollout never takes down two control-plane machines, never costs etcd its
// quorum, and finishes once the faults stop.
func TestRolloutModel(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		controlPlanes := rapid.SampledFrom([]int{1, 2, 3, 5}).Draw(t, "controlPlanes")
		var machines []*modelNode
		for i := range controlPlanes + rapid.IntRange(0, 4).Draw(t, "workers") {
			p := &modelNode{has: map[string]string{}}
			p.machine, p.bootID = &cloud.Machine{}, "0"
			if p.controlPlane = i < controlPlanes; p.controlPlane {
				p.group = "cp"
			} else {
				p.group = "w"
			}
			p.slot = fmt.Sprintf("%s-%d", p.group, i)
			p.machine.Name = p.slot
			p.machine.Labels = map[string]string{cloudv1.LabelNodeGroup: p.group}
			machines = append(machines, p)
		}
		allowed := rapid.IntRange(0, 3).Draw(t, "maxUnavailable")
		wanted := map[string]string{changeTalos: "0", changeAPIServer: "0", changeConfig: "0"}
		now := time.Unix(0, 0)
		const faulty, limit = 150, 3000
		for tick := 0; ; tick++ {
			if tick > limit {
				t.Fatalf("the rollout did not finish")
			}
			now = now.Add(time.Second)
			if tick < faulty && rapid.IntRange(0, 20).Draw(t, "spec change") == 0 {
				wanted[rapid.SampledFrom(changeOrder).Draw(t, "what")] = fmt.Sprint(tick)
			}
			r := &state{now: now, settle: 2 * time.Second, timeout: 20 * time.Second, maxUnavailable: map[string]int{"w": allowed}}
			idle := true
			for _, p := range machines {
				if tick == faulty {
					p.broken, p.refuses = false, false
				} else if tick < faulty {
					switch rapid.IntRange(0, 60).Draw(t, "fault") {
					case 0:
						p.broken = !p.broken
					case 1:
						p.refuses = !p.refuses
					}
				}
				if p.downtime > 0 {
					p.downtime--
				}
				p.healthy = p.downtime == 0 && !p.broken
				p.disrupted = p.disrupted && !p.healthy
				p.reachable, p.voting = p.healthy, p.healthy && p.controlPlane
				p.needs = change{}
				for _, kind := range changeOrder {
					if p.has[kind] != wanted[kind] && (p.controlPlane || kind != changeAPIServer) {
						p.needs = change{kind: kind, target: wanted[kind], kubernetes: kind != changeTalos}
						break
					}
				}
				idle = idle && p.needs.kind == "" && p.step == nil
				seen := p.node
				r.nodes = append(r.nodes, &seen)
			}
			if idle && tick > faulty {
				return
			}
			d := r.observeEtcd().decide()
			find := func(s *node) *modelNode { return machines[slices.Index(r.nodes, s)] }
			for _, s := range d.done {
				find(s).step = nil
			}
			for n, cause := range d.failed {
				step := find(n).step
				step.Error, step.RetryAt = cause, now.Add(10*time.Second)
			}
			for _, s := range d.start {
				p := find(s)
				p.step = &cluster.Step{Kind: s.needs.kind, Target: s.needs.target, Since: now, BootID: p.bootID}
				if p.refuses {
					p.step.Error, p.step.RetryAt = "refused", now.Add(10*time.Second)
					continue
				}
				if p.controlPlane {
					serving := 0
					for _, o := range machines {
						if o.controlPlane && o != p && o.disrupted {
							t.Fatalf("the rollout took down both %s and %s", p.slot, o.slot)
						}
						if o != p && o.voting {
							serving++
						}
					}
					if p.voting && controlPlanes > 2 && serving <= controlPlanes/2 {
						t.Fatalf("taking down %s left %d of %d members", p.slot, serving, controlPlanes)
					}
				}
				recorded := rapid.IntRange(0, 5).Draw(t, "recorded") > 0 // Otherwise the server crashes before recording the response.
				if recorded {
					p.step.Sent = now
				}
				p.has[s.needs.kind], p.disrupted = s.needs.target, true
				p.downtime = rapid.IntRange(1, 30).Draw(t, "downtime")
				if s.needs.kind == changeTalos {
					p.bootID, p.step.Reboots = fmt.Sprint(tick), recorded
				}
			}
			unavailable := 0
			for _, p := range machines {
				if !p.controlPlane && p.disrupted && !p.broken {
					unavailable++
				}
			}
			if unavailable > max(1, allowed) {
				t.Fatalf("the rollout took down %d workers", unavailable)
			}
		}
	})
}
