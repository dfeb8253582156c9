package disruption

import (
	"context"
	"fmt"
	"net/url"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// Etcd is the membership of a tenant's etcd cluster.
type Etcd struct {
	Members []machineapi.EtcdMember
	// Healthy lists the machines that are considered up. They are not necessarily members yet.
	Healthy []*cloud.Machine
}

// QueryEtcd lists the etcd members on each machine. Those that respond see a quorum, and count as
// healthy.
func QueryEtcd(ctx context.Context, clients *access.Cache, machines []*cloud.Machine) Etcd {
	var e Etcd
	e.Healthy = cluster.Filter(machines, func(m *cloud.Machine) bool {
		list := func(c *machineapi.Client) error {
			members, err := c.EtcdMembers(ctx)
			if err == nil && e.Members == nil {
				e.Members = members
			}
			return err
		}
		return !cluster.Disconnected(m) && clients.Call(ctx, m, list) == nil
	})
	return e
}

// Voters counts the voting members, and those among them that run on healthy machines.
func (e Etcd) Voters() (total, healthy int) {
	for _, member := range e.Members {
		if member.Learner {
			continue
		}
		total++
		if slices.ContainsFunc(e.Healthy, func(m *cloud.Machine) bool { return RunsOn(member, m) }) {
			healthy++
		}
	}
	return total, healthy
}

// Voting reports whether m is healthy and runs a voting member.
func (e Etcd) Voting(m *cloud.Machine) bool {
	return slices.ContainsFunc(e.Healthy, func(other *cloud.Machine) bool { return other.Name == m.Name }) &&
		slices.ContainsFunc(e.Members, func(member machineapi.EtcdMember) bool { return !member.Learner && RunsOn(member, m) })
}

// QuorumBlocker returns a blocker if etcd would lose quorum while m is down. Clusters of one or two
// members are exempt, because no amount of waiting lets them keep it.
func (e Etcd) QuorumBlocker(m *cloud.Machine) string {
	voters, healthy := e.Voters()
	if voters <= 2 || !e.Voting(m) || healthy-1 > voters/2 {
		return ""
	}
	return fmt.Sprintf("%d of %d etcd members are healthy, leaving no quorum without this machine; recover or delete the others", healthy, voters)
}

// RunsOn reports whether an etcd member runs on m, judging by hostname and addresses.
func RunsOn(e machineapi.EtcdMember, m *cloud.Machine) bool {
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
