package machineapi

import (
	"context"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/cosi-project/runtime/pkg/state"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/resources/cluster"
	configres "github.com/siderolabs/talos/pkg/machinery/resources/config"
)

// Config returns the machine's active configuration, including its secrets.
func (c *Client) Config(ctx context.Context) (config.Provider, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	res, err := safe.StateGetByID[*configres.MachineConfig](ctx, c.cosi, configres.ActiveID)
	if err != nil {
		return nil, c.classify(ctx, "read configuration", err)
	}
	return res.Provider(), nil
}

// PersistentConfigDigest returns the [ConfigDigest] of the configuration that the machine will boot with.
// It returns "" if Talos does not publish that: before version 1.10, or if the machine has not saved a
// configuration since it booted.
func (c *Client) PersistentConfigDigest(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	res, err := safe.StateGetByID[*configres.MachineConfig](ctx, c.cosi, configres.PersistentID)
	if state.IsNotFoundError(err) {
		return "", nil
	}
	if err != nil {
		return "", c.classify(ctx, "read persistent configuration", err)
	}
	return digest(res.Provider())
}

// ClusterMember is a machine according to cluster discovery.
type ClusterMember struct {
	Hostname  string
	Addresses []string
}

// ClusterMembers returns the machines that this one has discovered, if discovery is enabled.
func (c *Client) ClusterMembers(ctx context.Context) (members []ClusterMember, err error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	list, err := safe.StateListAll[*cluster.Member](ctx, c.cosi)
	if err != nil {
		return nil, c.classify(ctx, "list cluster members", err)
	}
	for r := range list.All() {
		m := ClusterMember{Hostname: r.TypedSpec().Hostname}
		for _, a := range r.TypedSpec().Addresses {
			m.Addresses = append(m.Addresses, a.String())
		}
		members = append(members, m)
	}
	return members, nil
}
