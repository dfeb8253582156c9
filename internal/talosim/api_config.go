package talosim

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"time"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configdiff"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/config/container"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"github.com/siderolabs/talos/pkg/machinery/resources/network"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

// maxConfigSize limits the expanded size of a configuration, in bytes.
const maxConfigSize = 8 << 20

// parseConfig parses a configuration from a client.
func parseConfig(data []byte) (config.Provider, error) {
	if err := yamlbudget.Check(string(data), maxConfigSize); err != nil {
		return nil, fmt.Errorf("decode error: %w", err)
	}
	return configloader.NewFromBytes(data)
}

// machineService implements the Talos machine API.
type machineService struct {
	machineapi.UnimplementedMachineServiceServer
}

// ApplyConfiguration implements the machine API.
func (*machineService) ApplyConfiguration(ctx context.Context, in *machineapi.ApplyConfigurationRequest) (*machineapi.ApplyConfigurationResponse, error) {
	s := sessionFrom(ctx)
	if s.inMaintenance() {
		return s.applyMaintenance(ctx, in)
	}
	return s.apply(ctx, in)
}

// apply replaces the config of a configured machine.
func (s *session) apply(ctx context.Context, in *machineapi.ApplyConfigurationRequest) (*machineapi.ApplyConfigurationResponse, error) {
	invalid := func(err error) error { return status.Error(codes.InvalidArgument, err.Error()) }
	cfg, err := parseConfig(in.GetData())
	if err != nil {
		return nil, invalid(err)
	}
	if cfg.RawV1Alpha1() == nil {
		return nil, invalid(errors.New("the applied machine configuration doesn't contain v1alpha1 config, did you mean to patch the machine config instead?"))
	}
	mode := metalMode{installed: true}
	warnings, err := cfg.Validate(mode)
	if err != nil {
		return nil, invalid(err)
	}
	runtimeWarnings, err := cfg.RuntimeValidate(ctx, s.res, mode)
	if err != nil {
		return nil, invalid(err)
	}
	if err := checkRelease(cfg, s.m.version()); err != nil {
		return nil, err
	}
	if f, refuse := s.m.fault(RefuseConfig); refuse {
		return nil, invalid(errors.New(f.Reason))
	}
	current, _ := s.config()
	decided, details, err := decideMode(in.Mode, current, cfg)
	if err != nil {
		return nil, invalid(err)
	}
	if in.DryRun {
		diff, err := configdiff.DiffConfigs(current, cfg)
		if err != nil {
			return nil, fmt.Errorf("failed to generate diff: %w", err)
		}
		if diff == "" {
			diff = "No changes."
		}
		return &machineapi.ApplyConfigurationResponse{Messages: []*machineapi.ApplyConfiguration{{
			Mode:        decided,
			ModeDetails: fmt.Sprintf("Dry run summary:\n%s (skipped in dry-run).\nConfig diff:\n\n%s", details, diff),
		}}}, nil
	}
	data, err := cfg.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encode config: %w", err)
	}
	s.cancelRollback()
	switch decided {
	case machineapi.ApplyConfigurationRequest_TRY:
		timeout := constants.ConfigTryTimeout
		if in.TryModeTimeout != nil {
			timeout = in.TryModeTimeout.AsDuration()
		}
		details += fmt.Sprintf("\nThe config is applied in 'try' mode and will be automatically reverted back in %s", timeout)
		s.activate(cfg)
		s.rollbackAfter(timeout, current)
	case machineapi.ApplyConfigurationRequest_NO_REBOOT:
		s.persist(data)
		s.activate(cfg)
	case machineapi.ApplyConfigurationRequest_STAGED:
		s.persist(data)
	case machineapi.ApplyConfigurationRequest_REBOOT:
		s.persist(data)
		if err := s.submit(command{kind: commandReboot, actor: newActorID()}); err != nil {
			return nil, err
		}
	}
	s.m.update(func(r *record) { r.Applies++ })
	return &machineapi.ApplyConfigurationResponse{Messages: []*machineapi.ApplyConfiguration{{
		Mode: decided, Warnings: slices.Concat(warnings, runtimeWarnings), ModeDetails: details,
	}}}, nil
}

// decideMode resolves the requested apply mode and returns it with Talos' description of it.
func decideMode(requested machineapi.ApplyConfigurationRequest_Mode, current, next config.Provider) (machineapi.ApplyConfigurationRequest_Mode, string, error) {
	const (
		reboot = "Applied configuration with a reboot"
		live   = "Applied configuration without a reboot"
	)
	switch requested {
	case machineapi.ApplyConfigurationRequest_TRY, machineapi.ApplyConfigurationRequest_NO_REBOOT:
		if reason := rebootReason(current, next); reason != "" {
			return requested, "", errors.New(reason)
		}
		return requested, live, nil
	case machineapi.ApplyConfigurationRequest_STAGED:
		return requested, "Staged configuration to be applied after the next reboot", nil
	case machineapi.ApplyConfigurationRequest_REBOOT:
		return requested, reboot, nil
	case machineapi.ApplyConfigurationRequest_AUTO:
		if reason := rebootReason(current, next); reason != "" {
			return machineapi.ApplyConfigurationRequest_REBOOT, reboot + ": " + reason, nil
		}
		return machineapi.ApplyConfigurationRequest_NO_REBOOT, live, nil
	}
	return requested, "", fmt.Errorf("incorrect mode '%s' specified for the apply config call", requested)
}

// Fields of .machine and .machine.features that Talos applies without a reboot. It does the same
// for .debug and all of .cluster.
var (
	liveMachineFields = []string{
		"MachineCA", "MachineAcceptedCAs", "MachineTime", "MachineCertSANs", "MachineInstall", "MachineNetwork", "MachineSysfs",
		"MachineSysctls", "MachineLogging", "MachineControlPlane", "MachineKubelet", "MachineKernel", "MachineRegistries",
		"MachinePods", "MachineSeccompProfiles", "MachineNodeAnnotations", "MachineNodeLabels", "MachineNodeTaints",
	}
	liveFeatureFields = []string{
		"KubernetesTalosAPIAccessConfig", "KubePrismSupport", "HostDNSSupport", "ImageCacheSupport", "FeatureNodeAddressSortAlgorithm",
	}
)

// rebootReason describes the changes that require a reboot, or returns "" if there are none. Only
// the v1alpha1 document can require one.
func rebootReason(current, next config.Provider) string {
	a, b := current.RawV1Alpha1(), next.RawV1Alpha1()
	if a == nil || b == nil {
		return "current config is not v1alpha1"
	}
	// Undo the changes that need no reboot. Any remaining difference needs one.
	b = b.DeepCopy()
	b.ConfigDebug = a.ConfigDebug
	b.ClusterConfig = a.ClusterConfig
	if a.MachineConfig != nil && b.MachineConfig != nil {
		copyFields(b.MachineConfig, a.MachineConfig, liveMachineFields)
		if a.MachineConfig.MachineFeatures != nil && b.MachineConfig.MachineFeatures != nil {
			copyFields(b.MachineConfig.MachineFeatures, a.MachineConfig.MachineFeatures, liveFeatureFields)
		}
	}
	if reflect.DeepEqual(a, b) {
		return ""
	}
	diff, err := configdiff.DiffConfigs(container.NewV1Alpha1(a), container.NewV1Alpha1(b))
	if err != nil {
		return fmt.Sprintf("error calculating diff: %s", err)
	}
	return "this config change can't be applied in immediate mode\ndiff:\n" + diff
}

func copyFields(to, from any, names []string) {
	t, f := reflect.ValueOf(to).Elem(), reflect.ValueOf(from).Elem()
	for _, n := range names {
		t.FieldByName(n).Set(f.FieldByName(n))
	}
}

func (s *session) persist(data []byte) {
	s.m.updateDisk(func(d *disk) { d.Config = data })
	s.putConfig()
}

// activate makes cfg the active config without persisting it.
func (s *session) activate(cfg config.Provider) {
	s.m.mu.Lock()
	s.cfg = cfg
	s.cfgRev++
	s.hostname = hostnameOf(cfg, s.m.rec.Hostname, s.nodeID)
	s.m.mu.Unlock()
	before := s.m.Address()
	s.m.configureAddress(talos.StaticAddresses(cfg)) // A new address may cut off the API's response.
	if before != s.m.Address() {
		oldID := network.AddressID(linkName, netip.PrefixFrom(before, 8))
		s.drop(network.NewAddressStatus(network.NamespaceName, oldID).Metadata())
	}
	_, _ = s.renewAPID() // A worker tries again at the next handshake.
	s.putConfig()
	s.m.changed()
}

func (s *session) rollbackAfter(d time.Duration, to config.Provider) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	s.rollback = time.AfterFunc(d, func() {
		if s.ctx.Err() == nil {
			s.activate(to)
		}
	})
}

func (s *session) cancelRollback() {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	if s.rollback != nil {
		s.rollback.Stop()
		s.rollback = nil
	}
}
