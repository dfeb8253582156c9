package disruption

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/panics"
)

// queryTimeout is short, because Talos waits for a stopped etcd until the deadline.
const queryTimeout = 5 * time.Second

// Etcd is an observation of a tenant's etcd cluster.
type Etcd struct {
	// Members is empty if no member is healthy.
	Members []machineapi.EtcdMember
	// Reports has an entry for each machine that was queried.
	Reports []Report
}

// Report is the health of the etcd member on one machine.
type Report struct {
	Machine *cloud.Machine
	machineapi.EtcdHealth
}

// QueryEtcd asks each machine, concurrently, about its own etcd member.
func QueryEtcd(ctx context.Context, clients *access.Cache, machines []*cloud.Machine) Etcd {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	e := Etcd{Reports: make([]Report, len(machines))}
	var g errgroup.Group
	for i, m := range machines {
		r := &e.Reports[i]
		r.Machine = m
		switch {
		case cluster.Disconnected(m):
			r.Problem = "machine is unreachable"
		case m.Status.Maintenance:
			r.Problem = "machine is in maintenance mode"
		default:
			g.Go(panics.Guard(func() error {
				err := clients.Call(ctx, m, func(c *machineapi.Client) (err error) {
					r.EtcdHealth, err = c.EtcdHealth(ctx)
					return err
				})
				if err != nil {
					r.Problem = "etcd is not responding: " + access.Cause(err)
				}
				return nil
			}))
		}
	}
	panics.Resume(g.Wait())
	for _, r := range e.Reports {
		if len(r.Members) > len(e.Members) {
			e.Members = r.Members
		}
	}
	return e
}

// RemoveMember removes the etcd member of m, unless the remaining members would lose quorum.
// If m was queried and is healthy, it leaves by itself; otherwise a peer removes it.
func (e Etcd) RemoveMember(ctx context.Context, clients *access.Cache, m *cloud.Machine) error {
	if blocker := e.QuorumBlocker(m, Remove, false); blocker != "" {
		return errors.New(blocker)
	}
	id, err := e.MemberOf(m)
	if err != nil || id == 0 {
		return err
	}
	if e.Voting(m) {
		err := clients.Call(ctx, m, func(c *machineapi.Client) error { return c.EtcdLeave(ctx) })
		if !errors.Is(err, machineapi.ErrUnreachable) && !errors.Is(err, machineapi.ErrUnauthorized) {
			return err
		}
	}
	// The quorum rule guarantees a healthy peer.
	peer := cluster.Find(e.Healthy(), func(other *cloud.Machine) bool { return other.Name != m.Name })
	return clients.Call(ctx, peer, func(c *machineapi.Client) error { return c.EtcdRemove(ctx, id) })
}

// Healthy returns the machines that run a healthy voting member.
func (e Etcd) Healthy() (machines []*cloud.Machine) {
	for _, r := range e.Reports {
		if r.Problem == "" {
			machines = append(machines, r.Machine)
		}
	}
	return machines
}

// Voting reports whether m runs a healthy voting member.
func (e Etcd) Voting(m *cloud.Machine) bool {
	return slices.ContainsFunc(e.Healthy(), func(other *cloud.Machine) bool { return other.Name == m.Name })
}

// Voters counts the voting members, and those among them that report themselves healthy.
func (e Etcd) Voters() (total, healthy int) { return e.votersExcept(0) }

func (e Etcd) votersExcept(id uint64) (total, healthy int) {
	for _, member := range e.Members {
		excluded := id != 0 && member.ID == id
		if member.Learner || excluded {
			continue
		}
		total++
		if slices.ContainsFunc(e.Reports, func(r Report) bool { return r.ID == member.ID && r.Problem == "" }) {
			healthy++
		}
	}
	return total, healthy
}

// QuorumBlocker is the quorum rule for every operation on a control-plane machine: the other
// members must form a quorum. For a removal that is a quorum of the members that remain. The health
// of m does not matter, so a failed query can only make an operation wait.
//
// Restarts and updates are also allowed in two other cases:
//   - The cluster has one or two members, all healthy, and no other machine has yet to join. Such a
//     cluster always loses quorum during a reboot, so waiting would not help.
//   - etcd has no quorum, and ready is false, meaning that Talos does not report m as ready. The
//     operation may be the repair.
func (e Etcd) QuorumBlocker(m *cloud.Machine, op Operation, ready bool) string {
	if len(e.Members) == 0 {
		if op != Remove && !ready {
			return ""
		}
		return e.noQuorum(m.Labels[cloudv1.LabelTenant])
	}
	var problems []string
	complete := true // every other machine has a healthy member or is abandoned
	for _, r := range e.Reports {
		if r.Problem != "" && r.Machine.Name != m.Name {
			problems = append(problems, cluster.Describe(r.Machine)+": "+r.Problem)
			// Do not wait for a dead machine that is being removed, because that may never finish.
			abandoned := cluster.Disconnected(r.Machine) && (r.Machine.Deleting() || r.Machine.Status.Stage == cloudv1.StageRemoving)
			complete = complete && abandoned
		}
	}
	remedy := "check talosctl etcd members"
	if len(problems) > 0 {
		remedy = "recover or delete " + cluster.Summarize(problems)
	}
	id, err := e.MemberOf(m)
	if err != nil && op == Remove {
		return err.Error()
	}
	voters, healthy := e.Voters()
	remaining, healthyRemaining := e.votersExcept(id)
	smallAndHealthy := voters <= 2 && healthy == voters && complete
	switch {
	case op == Remove && remaining == 0:
		return "no other control-plane machine has joined etcd yet"
	case op == Remove && (id == 0 || healthyRemaining > remaining/2):
		return ""
	case op != Remove && (healthyRemaining > voters/2 || smallAndHealthy):
		return ""
	}
	return fmt.Sprintf("%d of %d etcd members are healthy, leaving no quorum without %s; %s", healthy, voters, cluster.Slot(m), remedy)
}

// noQuorum returns the blocker for an etcd without quorum, which names the machines that could bring
// the quorum back. It does not suggest deleting one, because no member can be removed without a
// quorum.
func (e Etcd) noQuorum(tenant string) string {
	var (
		problems []string
		machines []*cloud.Machine
	)
	for _, r := range e.Reports {
		machines = append(machines, r.Machine)
		if r.Problem != "" {
			problems = append(problems, cluster.Describe(r.Machine)+": "+r.Problem)
		}
	}
	return fmt.Sprintf("etcd has no quorum or is not responding; recover %s; if they are permanently lost, %s",
		cmp.Or(cluster.Summarize(problems), "its members"), cloud.LostQuorumRemedy(tenant, machines))
}

// MemberID returns the ID that m reported in this observation, or else the last one that it ever
// reported, in the format of status.etcdMemberId. It is empty if there is none.
func (e Etcd) MemberID(m *cloud.Machine) string {
	for _, r := range e.Reports {
		if r.Machine.Name == m.Name && r.ID != 0 {
			return fmt.Sprintf("%016x", r.ID)
		}
	}
	return m.Status.EtcdMemberID
}

// identified returns the member ID of m if it is known and still a member, or zero.
func (e Etcd) identified(m *cloud.Machine) uint64 {
	id, err := strconv.ParseUint(e.MemberID(m), 16, 64)
	if err != nil || !slices.ContainsFunc(e.Members, func(member machineapi.EtcdMember) bool { return member.ID == id }) {
		return 0
	}
	return id
}

// MemberOf returns the ID of the member on m, or zero if it has none. A machine can join and fail
// before it reports its ID. It is then matched by hostname or address, but only to a member that no
// other machine can own; otherwise MemberOf returns an error.
func (e Etcd) MemberOf(m *cloud.Machine) (uint64, error) {
	if id := e.identified(m); id != 0 {
		return id, nil
	}
	others := cluster.Filter(e.Reports, func(r Report) bool { return r.Machine.Name != m.Name })
	candidates := cluster.Filter(e.Members, func(member machineapi.EtcdMember) bool {
		return resembles(member, m) && !slices.ContainsFunc(others, func(r Report) bool { return e.identified(r.Machine) == member.ID })
	})
	if len(candidates) == 0 {
		return 0, nil
	}
	contested := slices.ContainsFunc(others, func(r Report) bool { return e.identified(r.Machine) == 0 && resembles(candidates[0], r.Machine) })
	switch {
	case len(candidates) == 1 && !contested:
		return candidates[0].ID, nil
	case e.MemberID(m) != "":
		return 0, nil // Its member has been removed.
	}
	return 0, fmt.Errorf("%s never reported its etcd member ID, and its hostname and addresses are ambiguous; "+
		"recover the machine, or remove its member with talosctl etcd remove-member", cluster.Slot(m))
}

// resembles reports whether a member has the hostname or an address of m.
func resembles(e machineapi.EtcdMember, m *cloud.Machine) bool {
	if e.Name != "" && e.Name == m.Status.Network.Hostname {
		return true
	}
	addresses := slices.Clone(m.Status.Network.Addresses)
	if a, err := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress); err == nil {
		addresses = append(addresses, a.Host)
	}
	for _, raw := range slices.Concat(e.PeerURLs, e.ClientURLs) {
		if u, err := url.Parse(raw); err == nil && slices.Contains(addresses, u.Hostname()) {
			return true
		}
	}
	return false
}
