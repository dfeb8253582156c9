package machineapi

import (
	"context"
	"errors"
	"reflect"
	"time"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/cosi-project/runtime/pkg/state"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	networkconfig "github.com/siderolabs/talos/pkg/machinery/config/types/network"
	configres "github.com/siderolabs/talos/pkg/machinery/resources/config"
	"github.com/siderolabs/talos/pkg/machinery/resources/network"

	"freehold.dev/freehold/internal/cloud/talos"
)

// UpgradeTimeout limits an upgrade request, which includes pulling the installer image.
const UpgradeTimeout = 5 * time.Minute

// ApplyMode says when a configuration takes effect.
type ApplyMode = machinepb.ApplyConfigurationRequest_Mode

const (
	// ApplyAuto reboots the machine only if the change requires it.
	ApplyAuto = machinepb.ApplyConfigurationRequest_AUTO
	// ApplyReboot always reboots the machine.
	ApplyReboot = machinepb.ApplyConfigurationRequest_REBOOT
	// ApplyNoReboot fails if the change requires a reboot.
	ApplyNoReboot = machinepb.ApplyConfigurationRequest_NO_REBOOT
	// ApplyStaged defers the change until the next reboot.
	ApplyStaged = machinepb.ApplyConfigurationRequest_STAGED
)

// ApplyResult is a machine's response to a configuration that it accepts.
type ApplyResult struct {
	// Reboots is true if applying the configuration reboots the machine.
	Reboots bool
	// Warnings come from validation, and may quote secrets in the configuration.
	Warnings []string
}

// Apply sends a configuration in the given mode, and returns once the machine has accepted it. Only
// ctx limits the call. [Client.Configure] and [Client.Install] choose the mode and timeout themselves.
func (c *Client) Apply(ctx context.Context, text []byte, mode ApplyMode) (ApplyResult, error) {
	return c.apply(ctx, &machinepb.ApplyConfigurationRequest{Data: text, Mode: mode})
}

// ApplyDryRun returns what Apply would return. It changes nothing.
func (c *Client) ApplyDryRun(ctx context.Context, text []byte, mode ApplyMode) (ApplyResult, error) {
	return c.apply(ctx, &machinepb.ApplyConfigurationRequest{Data: text, Mode: mode, DryRun: true})
}

func (c *Client) apply(ctx context.Context, req *machinepb.ApplyConfigurationRequest) (ApplyResult, error) {
	resp, err := client.FilterMessages(c.machine.ApplyConfiguration(ctx, req))
	if err != nil {
		return ApplyResult{}, c.classify(ctx, "configure", err)
	}
	var result ApplyResult
	for _, m := range resp.GetMessages() {
		result.Reboots = result.Reboots || m.GetMode() == ApplyReboot
		result.Warnings = append(result.Warnings, m.GetWarnings()...)
	}
	return result, nil
}

// ConfigureResult describes the effect of an accepted configuration.
type ConfigureResult struct {
	// Reboots is true if the machine is rebooting to apply it.
	Reboots bool
	// Cluster is true if the cluster section changed, which may restart control plane components.
	Cluster bool
	// Kubelet is true if the kubelet's settings or CAs, the control-plane endpoint or the network changed.
	Kubelet bool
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

// Running returns the active configuration and hostname of a configured machine.
func (c *Client) Running(ctx context.Context) (talos.Running, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	active, err := safe.StateGetByID[*configres.MachineConfig](ctx, c.cosi, configres.ActiveID)
	if err != nil {
		return talos.Running{}, c.classify(ctx, "get configuration", err)
	}
	name, err := safe.StateGetByID[*network.HostnameStatus](ctx, c.cosi, network.HostnameID)
	if state.IsNotFoundError(err) {
		return talos.Running{Config: active.Provider()}, nil
	}
	if err != nil {
		return talos.Running{}, c.classify(ctx, "get hostname", err)
	}
	return talos.Running{Config: active.Provider(), Hostname: name.TypedSpec().Hostname, Domain: name.TypedSpec().Domainname}, nil
}

func (c *Client) configure(ctx context.Context, text []byte, dryRun bool) (out ConfigureResult, err error) {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	next, err := configloader.NewFromBytes(text)
	if err != nil {
		return out, c.classify(ctx, "configure", err)
	}
	current, err := safe.StateGetByID[*configres.MachineConfig](ctx, c.cosi, configres.ActiveID)
	if err != nil {
		return out, c.classify(ctx, "configure", err)
	}
	out.Cluster = clusterDiffers(current.Provider(), next)
	out.Kubelet = kubeletDiffers(current.Provider(), next)
	req := &machinepb.ApplyConfigurationRequest{Data: text, Mode: ApplyAuto, DryRun: dryRun}
	if talos.MovesMachine(current.Provider(), next, hostOf(c.address)) {
		// Talos would change the address live, but etcd, the API server and the CNI would go on
		// advertising the one with which they started.
		req.Mode = ApplyReboot
	}
	result, err := c.apply(ctx, req)
	out.Reboots = result.Reboots
	return out, err
}

// StageTrustdToken makes the machine use token from its next boot on, unless it already does. A later
// change of its configuration undoes that.
func (c *Client) StageTrustdToken(ctx context.Context, token string) error {
	running, err := c.Config(ctx)
	if err != nil {
		return err
	}
	text, err := talos.WithTrustdToken(running, token)
	if text == nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	_, err = c.Apply(ctx, text, ApplyStaged)
	if e, ok := errors.AsType[*Error](err); ok {
		e.Message = talos.NewRedactor(text).Redact(e.Message)
	}
	return err
}

// Install sends a configuration to a machine in maintenance mode. It returns once the machine has
// accepted it, which is before it is stored.
func (c *Client) Install(ctx context.Context, text []byte) error {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	_, err := c.Apply(ctx, text, ApplyAuto)
	return err
}

func clusterDiffers(a, b config.Provider) bool {
	x, y := a.RawV1Alpha1(), b.RawV1Alpha1()
	return x == nil || y == nil || !reflect.DeepEqual(x.ClusterConfig, y.ClusterConfig)
}

// kubeletDiffers reports whether the kubelet's settings differ, or the CAs, endpoint or network that it depends on.
func kubeletDiffers(a, b config.Provider) bool {
	x, y := a.RawV1Alpha1(), b.RawV1Alpha1()
	if x == nil || y == nil || x.ClusterConfig == nil || y.ClusterConfig == nil {
		return true
	}
	return !reflect.DeepEqual(x.Machine().Kubelet(), y.Machine().Kubelet()) ||
		!reflect.DeepEqual(x.ClusterConfig.ControlPlane, y.ClusterConfig.ControlPlane) ||
		!reflect.DeepEqual(x.ClusterConfig.ClusterAcceptedCAs, y.ClusterConfig.ClusterAcceptedCAs) ||
		!reflect.DeepEqual(networkSettings(a), networkSettings(b))
}

// networkSettings returns machine.network and the documents that configure the network. It recognizes
// those by their package, so that the kinds of later Talos releases are covered too.
func networkSettings(cfg config.Provider) []any {
	settings := []any{cfg.Machine().Network()}
	networkPackage := reflect.TypeFor[networkconfig.RuleConfigV1Alpha1]().PkgPath()
	for _, document := range cfg.Documents() {
		if reflect.Indirect(reflect.ValueOf(document)).Type().PkgPath() == networkPackage {
			settings = append(settings, document)
		}
	}
	return settings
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
