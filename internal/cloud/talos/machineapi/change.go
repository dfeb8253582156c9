package machineapi

import (
	"context"
	"net"
	"reflect"
	"time"

	"github.com/cosi-project/runtime/pkg/safe"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	configres "github.com/siderolabs/talos/pkg/machinery/resources/config"

	"freehold.dev/freehold/internal/cloud/talos"
)

// UpgradeTimeout limits an upgrade request, which includes pulling the installer image.
const UpgradeTimeout = 5 * time.Minute

// ConfigureResult describes the effect of an accepted configuration.
type ConfigureResult struct {
	// Reboots is true if the machine is rebooting to apply it.
	Reboots bool
	// Cluster is true if the cluster section changed, which may restart control plane components.
	Cluster bool
}

// Configure applies a new configuration to a configured machine, rebooting it only if necessary. It
// returns once the machine has accepted the request.
func (c *Client) Configure(ctx context.Context, text []byte) (ConfigureResult, error) {
	return c.configure(ctx, text, false)
}

// NeedsReboot reports whether Configure would reboot the machine. It changes nothing.
func (c *Client) NeedsReboot(ctx context.Context, text []byte) (bool, error) {
	out, err := c.configure(ctx, text, true)
	return out.Reboots, err
}

func (c *Client) configure(ctx context.Context, text []byte, dryRun bool) (out ConfigureResult, err error) {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	next, err := configloader.NewFromBytes(text)
	if err != nil {
		return out, c.classify(ctx, "configure", err)
	}
	now, err := safe.StateGetByID[*configres.MachineConfig](ctx, c.cosi, configres.ActiveID)
	if err != nil {
		return out, c.classify(ctx, "configure", err)
	}
	out.Cluster = clusterDiffers(now.Provider(), next)
	req := &machinepb.ApplyConfigurationRequest{Data: text, Mode: machinepb.ApplyConfigurationRequest_AUTO, DryRun: dryRun}
	if host, _, _ := net.SplitHostPort(c.address); talos.MovesMachine(now.Provider(), next, host) {
		// Talos would change the address live, but etcd, the API server and the CNI would go on
		// advertising the one with which they started.
		req.Mode = machinepb.ApplyConfigurationRequest_REBOOT
	}
	resp, err := client.FilterMessages(c.machine.ApplyConfiguration(ctx, req))
	if err != nil {
		return out, c.classify(ctx, "configure", err)
	}
	for _, m := range resp.GetMessages() {
		out.Reboots = out.Reboots || m.GetMode() == machinepb.ApplyConfigurationRequest_REBOOT
	}
	return out, nil
}

// Install sends a configuration to a machine in maintenance mode. It returns once the machine has
// accepted it, which is before it is stored.
func (c *Client) Install(ctx context.Context, text []byte) error {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	_, err := client.FilterMessages(c.machine.ApplyConfiguration(ctx, &machinepb.ApplyConfigurationRequest{
		Data: text, Mode: machinepb.ApplyConfigurationRequest_AUTO,
	}))
	return c.classify(ctx, "configure", err)
}

func clusterDiffers(a, b config.Provider) bool {
	x, y := a.RawV1Alpha1(), b.RawV1Alpha1()
	return x == nil || y == nil || !reflect.DeepEqual(x.ClusterConfig, y.ClusterConfig)
}

// Upgrade installs and boots a Talos installer image, preserving the machine's data. It returns
// once the machine has accepted the request; a new [Observation.BootID] confirms the reboot.
func (c *Client) Upgrade(ctx context.Context, image string) error {
	return c.upgrade(ctx, image, false)
}

// ForceUpgrade is like Upgrade, but skips Talos's check that every etcd member is healthy.
func (c *Client) ForceUpgrade(ctx context.Context, image string) error {
	return c.upgrade(ctx, image, true)
}

func (c *Client) upgrade(ctx context.Context, image string, force bool) error {
	ctx, cancel := context.WithTimeout(ctx, UpgradeTimeout)
	defer cancel()
	_, err := client.FilterMessages(c.machine.Upgrade(ctx, &machinepb.UpgradeRequest{Image: image, Preserve: true, Force: force}))
	return c.classify(ctx, "upgrade Talos", err)
}
