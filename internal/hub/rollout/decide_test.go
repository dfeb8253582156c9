package rollout

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/testkit/property"
)

func TestWaveLimits(t *testing.T) {
	for _, c := range []struct {
		canary hubv1.Amount
		waves  []hubv1.Amount
		total  int
		want   []int
	}{
		{"1", nil, 0, nil},
		{"1", nil, 1, []int{1}},
		{"0", nil, 5, []int{5}},
		{"3", nil, 2, []int{2}},
		{"1%", []hubv1.Amount{"10%", "50%", "100%"}, 1001, []int{11, 101, 501, 1001}},
		{"2", []hubv1.Amount{"10%", "4", "500"}, 10, []int{2, 4, 10}},
	} {
		d := &decision{Rollout: &hub.Rollout{Spec: hubv1.RolloutSpec{Canary: c.canary, Waves: c.waves}}}
		if got := d.waveLimits(c.total); !slices.Equal(got, c.want) {
			t.Errorf("canary %s and waves %v of %d nodes = %v, want %v", c.canary, c.waves, c.total, got, c.want)
		}
	}
}

// model applies plans to nodes in memory. The version v3 fails on every node.
type model struct {
	rollouts []*hub.Rollout
	nodes    []*Node
	now      time.Time
}

var modelStart = time.Unix(1e9, 0)

func newModel(nodes int, specs ...hubv1.RolloutSpec) *model {
	m := &model{now: modelStart}
	for i := range nodes {
		n := &Node{Node: &hub.Node{Status: hub.NodeStatus{Presence: hubv1.PresenceOnline}}}
		n.Name = fmt.Sprint("node-", i)
		m.nodes = append(m.nodes, n)
	}
	for i, spec := range specs {
		r := &hub.Rollout{Spec: spec}
		r.Name, r.UID = fmt.Sprint("r", i), fmt.Sprint(i)
		m.rollouts = append(m.rollouts, r)
	}
	return m
}

// reconcile stores the statuses and takes up to limit steps. It reports whether anything changed.
func (m *model) reconcile(limit int, check func(Step)) bool {
	plan := Decide(m.rollouts, m.nodes, Clock{Now: m.now, Started: modelStart})
	changed := len(plan.Steps) > 0
	for i, r := range m.rollouts {
		changed = changed || !resource.EqualJSON(r.Status, plan.Statuses[i])
		r.Status = plan.Statuses[i]
	}
	for _, step := range plan.Steps[:min(limit, len(plan.Steps))] {
		s := &step.Node.Stream
		if step.Verb != "" {
			check(step)
			s.Spec.Desired = &hubv1.Desired{State: step.State, ConfigVersion: step.ConfigVersion, Generation: s.Spec.Generation() + 1}
			s.Status.Convergence = hub.Convergence{State: hubv1.ConvergencePending, Since: m.now}
		}
		s.Spec.Claim = step.Claim
	}
	return changed
}

func (m *model) run(n *Node) {
	s := &n.Stream
	if !n.online() || s.Status.Convergence.State != hubv1.ConvergencePending {
		return
	}
	d := s.Spec.Desired
	s.Status.Observed = &hubv1.Observed{State: d.State, Generation: d.Generation, ConfigVersion: d.ConfigVersion, ReportedAt: m.now}
	s.Status.Convergence = hub.Convergence{State: hubv1.ConvergenceInSync, Since: m.now}
	if n.desires(v3) {
		s.Status.Convergence.State, s.Status.Observed.Failure = hubv1.ConvergenceDegraded, refused
	} else if d.State == hubv1.StateRunning {
		s.Spec.LastHealthy = d.ConfigVersion
	}
}

func (m *model) setOnline(n *Node, online bool) {
	if n.Status.Presence, n.Status.Since = hubv1.PresenceOnline, m.now; !online {
		n.Status.Presence = hubv1.PresenceOffline
	}
	if n.inSync() && !online {
		n.Stream.Status.Convergence.State = hubv1.ConvergenceUnknown
	} else if n.Stream.Status.Convergence.State == hubv1.ConvergenceUnknown && online {
		n.Stream.Status.Convergence = hub.Convergence{State: hubv1.ConvergenceInSync, Since: m.now}
	}
}

// TestRandomHistories interrupts two overlapping rollouts with edits, outages and partly applied
// plans. They must never fight, and must come to rest without the bad version.
func TestRandomHistories(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		versions, amounts := rapid.SampledFrom([]string{v1, v2, v3}), rapid.SampledFrom([]hubv1.Amount{"1", "2", "50%"})
		spec := func() hubv1.RolloutSpec {
			return hubv1.RolloutSpec{
				ConfigVersion: versions.Draw(t, "version"), Canary: amounts.Draw(t, "canary"), MaxUnavailable: amounts.Draw(t, "max"),
				SoakSeconds: new(rapid.IntRange(0, 2).Draw(t, "soak")), ProgressDeadlineSeconds: 1 << 20, State: hubv1.RolloutStateRunning,
			}
		}
		m := newModel(rapid.IntRange(1, 6).Draw(t, "nodes"), spec(), spec())
		node := func(t *rapid.T) *Node { return m.nodes[rapid.IntRange(0, len(m.nodes)-1).Draw(t, "node")] }
		edit := func(t *rapid.T) *hubv1.RolloutSpec { return &m.rollouts[rapid.IntRange(0, 1).Draw(t, "rollout")].Spec }
		check := func(step Step) {
			r := m.rollouts[slices.IndexFunc(m.rollouts, func(r *hub.Rollout) bool { return r.UID == step.Claim.UID })]
			switch old := step.Node.Stream.Spec.Claim; {
			case r.Spec.State != hubv1.RolloutStateRunning:
				t.Fatalf("%s changed %s while %s", r.Name, step.Node.Name, r.Spec.State)
			case old != nil && old.UID != r.UID:
				t.Fatalf("%s took %s from %s", r.Name, step.Node.Name, old.Rollout)
			case step.Verb == hubv1.VerbSetState && !step.Node.online():
				t.Fatalf("%s updated the offline node %s", r.Name, step.Node.Name)
			case r.Status.Stable.ConfigVersion == v3:
				t.Fatalf("%s completed without evidence", r.Name)
			}
		}
		t.Repeat(map[string]func(*rapid.T){
			"reconcile": func(t *rapid.T) { m.reconcile(rapid.IntRange(0, 6).Draw(t, "steps"), check) },
			"progress": func(*rapid.T) {
				m.reconcile(len(m.nodes), check)
				for _, n := range m.nodes {
					m.run(n)
				}
				m.now = m.now.Add(2 * time.Second)
			},
			"run":      func(t *rapid.T) { m.run(node(t)) },
			"presence": func(t *rapid.T) { m.setOnline(node(t), rapid.Bool().Draw(t, "online")) },
			"version":  func(t *rapid.T) { edit(t).ConfigVersion = versions.Draw(t, "version") },
			"retry":    func(t *rapid.T) { edit(t).Retries++ },
			"restart":  func(t *rapid.T) { edit(t).Restarts++ },
			"accept":   func(t *rapid.T) { edit(t).Accepts++ },
			"pause":    func(t *rapid.T) { edit(t).State = hubv1.RolloutStatePaused },
			"resume":   func(t *rapid.T) { edit(t).State = hubv1.RolloutStateRunning },
		})

		for _, r := range m.rollouts {
			r.Spec.State = hubv1.RolloutStateRunning
		}
		for range 50 {
			for _, n := range m.nodes {
				if !n.online() {
					m.setOnline(n, true)
				}
				m.run(n)
			}
			m.reconcile(len(m.nodes), check)
			m.now = m.now.Add(soakAfterReturn)
		}
		s := m.rollouts[0].Status
		if m.reconcile(len(m.nodes), check) {
			t.Fatalf("not at rest: %+v", s)
		}
		if want := m.rollouts[0].Spec.ConfigVersion; (s.Phase == hubv1.RolloutCompleted) != (want != v3) || s.Nodes.Pending+s.Nodes.Updating > 0 {
			t.Fatalf("rollout of %s: %+v", want, s)
		}
		for _, n := range m.nodes {
			if n.desires(v3) || s.Stable.Revision > 0 && !n.desires(s.Stable.ConfigVersion) {
				t.Fatalf("%s is left at %+v with %+v: %+v", n.Name, n.Stream.Spec.Desired, n.Stream.Spec.Claim, s)
			}
		}
	})
}

func TestStatusSizeIsBounded(t *testing.T) {
	m := newModel(2000, hubv1.RolloutSpec{ConfigVersion: v3, MaxUnavailable: "100%", ProgressDeadlineSeconds: 600})
	m.reconcile(len(m.nodes), func(Step) {})
	for _, n := range m.nodes {
		m.run(n)
		n.Stream.Status.Observed.Failure = &hubv1.Failure{Message: strings.Repeat("x", 8000)}
	}
	m.rollouts[0].Spec.State = hubv1.RolloutStatePaused
	m.reconcile(0, nil)
	s := m.rollouts[0].Status
	if data, _ := json.Marshal(s); s.Nodes.Failed != len(m.nodes) || len(data) > 16<<10 {
		t.Errorf("status has %d bytes for %+v", len(data), s.Nodes)
	}
}

// A node that is ahead of the database shows that the rollout itself may be out of date.
func TestOutdatedRolloutChangesNoNode(t *testing.T) {
	for name, edit := range map[string]func(*Node){
		"a node has not reported yet": func(n *Node) { n.Unverified = true },
		"a node has an undeclared stream": func(n *Node) {
			n.Stream.Status.Observed = &hubv1.Observed{Generation: 1, Target: hubv1.StreamTarget{State: hubv1.StateRunning}}
		},
		"a node has a newer generation": func(n *Node) {
			n.Stream.Spec.Desired = &hubv1.Desired{Generation: 1, State: hubv1.StateStopped}
			n.Stream.Status.Observed = &hubv1.Observed{Generation: 2, Target: hubv1.StreamTarget{State: hubv1.StateRunning}}
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newModel(2, hubv1.RolloutSpec{ConfigVersion: v1, Canary: "0", MaxUnavailable: "2", State: hubv1.RolloutStateRunning})
			before := *m.nodes[1]
			edit(m.nodes[1])
			m.reconcile(2, func(step Step) { t.Errorf("changed %s", step.Node.Name) })

			*m.nodes[1] = before
			changed := 0
			m.reconcile(2, func(Step) { changed++ })
			if changed != 2 {
				t.Errorf("changed %d nodes afterwards, want 2", changed)
			}
		})
	}
}
