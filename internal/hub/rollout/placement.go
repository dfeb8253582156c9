package rollout

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/lease"
)

// Hosting is what placement needs to know about a node, beyond its stored state.
type Hosting struct {
	// Load is the number of replicas on the node, of all rollouts.
	Load int
	// Lease holds the node's latest requests for the stream's lease.
	Lease lease.Activity
	// LeasesRecoveredAt is the time before which no replica can start.
	LeasesRecoveredAt time.Time
	// Backlog is the stream's backlog, or nil if the node has not reported it since the server started.
	Backlog *hubv1.Backlog
	// Unsupported holds the rollouts' config versions whose engine the node lacks.
	Unsupported []string
}

// rankTargets returns the nodes that can take a replica of all the given versions, best first. It prefers
// a node on which an earlier replica left a buffer, and then the one with the fewest replicas. Next to last
// come drained nodes to which it may return, and last those that could not start it.
// rejected summarizes the other nodes.
func rankTargets(nodes []*member, versions ...string) (targets []*member, rejected string) {
	obstacles := map[string]int{}
	for _, m := range nodes {
		if obstacle := m.obstacle(versions); obstacle != "" {
			obstacles[obstacle]++
		} else {
			targets = append(targets, m)
		}
	}
	slices.SortFunc(targets, func(a, b *member) int {
		return cmp.Or(
			trueFirst(!a.couldNotStart(), !b.couldNotStart()),
			trueFirst(!a.cordoned(), !b.cordoned()),
			trueFirst(a.buffered(), b.buffered()),
			cmp.Compare(a.Hosting.Load, b.Hosting.Load),
			cmp.Compare(a.Name, b.Name),
		)
	})
	var counts []string
	for _, obstacle := range slices.Sorted(maps.Keys(obstacles)) {
		counts = append(counts, fmt.Sprintf("%d %s", obstacles[obstacle], obstacle))
	}
	return targets, cmp.Or(strings.Join(counts, ", "), "no other node matches the selector")
}

// obstacle returns why the node cannot take a replica, or "".
func (n *Node) obstacle(versions []string) string {
	switch {
	case n.cordoned() && !n.mayReturn():
		return "cordoned"
	case !n.online():
		return "offline"
	case n.Unverified || n.ReportAge > silentAfter:
		return "not reporting"
	case slices.ContainsFunc(versions, n.lacksEngine):
		return "without the engine"
	case n.Stream.Spec.Replica != nil && !n.stopped():
		return "still stopping"
	}
	return ""
}

func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}

func (n *Node) lacksEngine(version string) bool {
	return slices.Contains(n.Hosting.Unsupported, version)
}

// backlog returns the messages on the node's disk. The counts can lag behind the stored report of a stop,
// so that report decides whether the buffer is empty.
func (n *Node) backlog() (b hubv1.Backlog) {
	switch {
	case n.Hosting.Backlog != nil:
		b = *n.Hosting.Backlog
	case n.Stream.Spec.Replica != nil:
		b = n.Stream.Spec.Replica.Backlog
	}
	if !n.stopped() {
		return b
	}
	o := n.Stream.Status.Observed
	stranded := slices.ContainsFunc(o.Conditions, func(c hubv1.StreamCondition) bool { return c.Type == hubv1.ConditionBufferStranded })
	switch {
	case stranded:
		b.Buffer.Messages = max(1, b.Buffer.Messages)
	case o.HoldsMessages():
		b.Buffer = hubv1.QueueDepth{}
	default:
		b = hubv1.Backlog{}
	}
	return b
}

func (n *Node) buffered() bool { return n.backlog().Buffer.Messages > 0 }

func (n *Node) cordoned() bool { return n.Spec.Drain || n.Spec.Unschedulable }

func (n *Node) mayReturn() bool {
	r := n.Stream.Spec.Replica
	return r != nil && r.MayReturn
}

func (n *Node) couldNotStart() bool {
	r := n.Stream.Spec.Replica
	return r != nil && r.CouldNotStart
}

func (n *Node) desiresRun() bool {
	d := n.Stream.Spec.Desired
	return d != nil && d.State == hubv1.StateRunning
}

// upToDate reports whether the node's latest report is about the desired generation.
func (n *Node) upToDate() bool {
	o := n.Stream.Status.Observed
	return o != nil && o.Generation == n.Stream.Spec.Generation()
}

// stopped reports whether the node has confirmed that the stream neither runs nor will start.
func (n *Node) stopped() bool {
	o := n.Stream.Status.Observed
	return !n.desiresRun() && n.upToDate() && (o.State == hubv1.StateStopped || o.State == hubv1.StateAbsent)
}

// fenced reports whether the node has confirmed that the stream cannot run without a lease.
func (n *Node) fenced() bool {
	if n.Stream.Spec.Desired == nil || n.stopped() {
		return true
	}
	return n.upToDate() && (n.Stream.Status.Observed.Leased || n.completed())
}

// mayKeepRunning reports whether the node may run the stream for longer than the rest of a lease.
func (n *Node) mayKeepRunning() bool {
	spec := &n.Stream.Spec
	switch {
	case spec.Desired == nil || n.stopped() || n.Stream.Labels[hub.LabelRemoved] != "":
		return false
	case n.desiresRun():
		return !spec.Job.Completed
	case spec.Replica != nil:
		return spec.Replica.Unfenced
	}
	return !spec.Desired.Leased
}

func (n *Node) diverged() bool { return hub.Diverged(&n.Stream.Spec, &n.Stream.Status) }
