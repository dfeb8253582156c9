package machineapi

import (
	"cmp"
	"context"
	"slices"
	"strings"

	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"google.golang.org/grpc/codes"
)

// EtcdMember is a member of the tenant's etcd.
type EtcdMember struct {
	ID uint64
	// Name is the machine's hostname.
	Name       string
	PeerURLs   []string
	ClientURLs []string
	// Learner is true for a non-voting member.
	Learner bool
}

// EtcdMembers returns the etcd members known to a control plane machine, sorted by name and ID. It
// fails if etcd has no quorum.
func (c *Client) EtcdMembers(ctx context.Context) ([]EtcdMember, error) {
	return c.etcdMembers(ctx, false)
}

// etcdMembers lists the members. Any member may serve the request, unless local is set.
func (c *Client) etcdMembers(ctx context.Context, local bool) ([]EtcdMember, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	resp, err := client.FilterMessages(c.machine.EtcdMemberList(ctx, &machinepb.EtcdMemberListRequest{QueryLocal: local}))
	if err != nil {
		return nil, c.classify(ctx, "list etcd members", err)
	}
	var members []EtcdMember
	for _, m := range resp.GetMessages() {
		for _, e := range m.GetMembers() {
			members = append(members, EtcdMember{
				ID: e.GetId(), Name: e.GetHostname(), PeerURLs: e.GetPeerUrls(), ClientURLs: e.GetClientUrls(), Learner: e.GetIsLearner(),
			})
		}
	}
	slices.SortFunc(members, func(a, b EtcdMember) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})
	return members, nil
}

// Bootstrap asks the machine to start a new etcd cluster, or reports that it has etcd data already.
// The machine forgets the request if it reboots before etcd has started.
func (c *Client) Bootstrap(ctx context.Context) (hasData bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	_, err = client.FilterMessages(c.machine.Bootstrap(ctx, &machinepb.BootstrapRequest{}))
	if client.StatusCode(err) == codes.AlreadyExists {
		return true, nil
	}
	return false, c.classify(ctx, "bootstrap etcd", err)
}

// EtcdLeave removes the machine from etcd and returns once it has left.
func (c *Client) EtcdLeave(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, EtcdLeaveTimeout)
	defer cancel()
	_, err := client.FilterMessages(c.machine.EtcdLeaveCluster(ctx, &machinepb.EtcdLeaveClusterRequest{}))
	return c.classify(ctx, "leave etcd", err)
}

// EtcdRemove removes another member, one that can no longer leave by itself.
func (c *Client) EtcdRemove(ctx context.Context, id uint64) error {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	_, err := client.FilterMessages(c.machine.EtcdRemoveMemberByID(ctx, &machinepb.EtcdRemoveMemberByIDRequest{MemberId: id}))
	return c.classify(ctx, "remove an etcd member", err)
}

// ResetOptions configures [Client.Reset].
type ResetOptions struct {
	// Graceful cordons the node and leaves etcd first, and fails if etcd would lose quorum.
	Graceful bool
	// Reboot boots into maintenance mode afterward instead of halting.
	Reboot bool
}

// Reset wipes the machine's configuration and data, but keeps the Talos installation so that it can
// still boot. It returns once the reset has started.
func (c *Client) Reset(ctx context.Context, o ResetOptions) error {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	partitions, err := c.localVolumePartitions(ctx)
	if err != nil {
		return c.classify(ctx, "reset", err)
	}
	// STATE is last, so that an interrupted reset cannot look like a finished one.
	for _, label := range []string{constants.EphemeralPartitionLabel, constants.StatePartitionLabel} {
		partitions = append(partitions, &machinepb.ResetPartitionSpec{Label: label, Wipe: true})
	}
	_, err = client.FilterMessages(c.machine.Reset(ctx, &machinepb.ResetRequest{
		Graceful: o.Graceful, Reboot: o.Reboot, Mode: machinepb.ResetRequest_SYSTEM_DISK,
		SystemPartitionsToWipe: partitions,
	}))
	return c.classify(ctx, "reset", err)
}

// Reboot starts a reboot and returns. A new [Observation.BootID] confirms that it completed.
func (c *Client) Reboot(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	_, err := client.FilterMessages(c.machine.Reboot(ctx, &machinepb.RebootRequest{}))
	return c.classify(ctx, "reboot", err)
}
