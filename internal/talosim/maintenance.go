package talosim

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// bootMaintenance starts a machine without a config in maintenance mode.
func (s *session) bootMaintenance() {
	s.putHardware()
	s.putNetwork(s.hostname)
	for _, id := range baseServices {
		s.runService(id)
	}
	tlsConfig, err := maintenanceTLS(s.m)
	if err == nil {
		err = s.openAPI(tlsConfig)
	}
	if err != nil {
		s.m.log.Error("failed to start simulated maintenance API", "error", err)
		return
	}
	// Set the stage last, so that it implies that the API is listening.
	s.setStage(runtime.MachineStageMaintenance)
	s.logf("machined", "this machine is reachable at: %s", s.m.Address())
	s.logf("machined", "upload configuration using talosctl: talosctl apply-config --insecure --nodes %s --file <config.yaml>", s.m.Address())
}

// metalMode is the runtime mode used for config validation.
type metalMode struct{ installed bool }

func (metalMode) String() string          { return "metal" }
func (m metalMode) RequiresInstall() bool { return !m.installed }
func (metalMode) InContainer() bool       { return false }

// applyMaintenance validates a machine's first config and starts the installation.
func (s *session) applyMaintenance(ctx context.Context, in *machineapi.ApplyConfigurationRequest) (*machineapi.ApplyConfigurationResponse, error) {
	switch in.Mode {
	case machineapi.ApplyConfigurationRequest_TRY, machineapi.ApplyConfigurationRequest_REBOOT, machineapi.ApplyConfigurationRequest_AUTO:
	default:
		return nil, status.Errorf(codes.Unimplemented, "apply configuration --mode='%s' is not supported in maintenance mode",
			strings.ReplaceAll(strings.ToLower(in.Mode.String()), "_", "-"))
	}
	cfg, err := parseConfig(in.GetData())
	if err != nil {
		return nil, fmt.Errorf("failed to parse config: %w", err)
	}
	mode := metalMode{}
	warnings, err := cfg.Validate(mode)
	if err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "configuration validation failed: %s", err)
	}
	runtimeWarnings, err := cfg.RuntimeValidate(ctx, s.res, mode)
	if err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "runtime configuration validation failed: %s", err)
	}
	if f, refuse := s.m.fault(RefuseConfig); refuse {
		return nil, status.Errorf(codes.InvalidArgument, "configuration validation failed: %s", f.Reason)
	}
	if cfg.RawV1Alpha1() == nil {
		// Talos would wait for the rest of the config, but the simulator has no other source for
		// it.
		return nil, status.Error(codes.InvalidArgument, "configuration validation failed: the v1alpha1 document is missing")
	}
	if err := checkRelease(cfg, s.m.version()); err != nil {
		return nil, err
	}
	reply := &machineapi.ApplyConfigurationResponse{Messages: []*machineapi.ApplyConfiguration{{Warnings: slices.Concat(warnings, runtimeWarnings)}}}
	if in.DryRun {
		reply.Messages[0].ModeDetails = "Dry run summary:\nNode is running in maintenance mode and does not have a config yet."
		return reply, nil
	}
	data, err := cfg.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encode config: %w", err)
	}
	s.m.mu.Lock()
	v := s.m.rec.TalosVersion
	s.m.mu.Unlock()
	if tag, ok := imageTag(cfg.Machine().Install().Image()); ok {
		v = tag
	}
	cmd := command{kind: commandInstall, config: data, version: v, schematic: schematicOf(cfg.Machine().Install().Image()), device: s.installTarget(ctx, cfg)}
	if err := s.submit(cmd); err != nil {
		return nil, err
	}
	s.m.update(func(r *record) { r.Applies++ })
	return reply, nil
}

// Configure applies the first config without going through gRPC. It fails unless the machine is in
// maintenance mode.
func (m *Machine) Configure(config []byte) error {
	m.mu.Lock()
	s := m.session
	m.mu.Unlock()
	if s == nil || s.currentStage() != runtime.MachineStageMaintenance {
		return fmt.Errorf("machine %s is not in maintenance mode", m.Address())
	}
	_, err := s.applyMaintenance(s.ctx, &machineapi.ApplyConfigurationRequest{Data: config})
	return err
}

// imageTag returns the tag of an image reference, if it has one that starts with "v".
func imageTag(ref string) (string, bool) {
	ref, _, _ = strings.Cut(ref, "@")
	_, tag, _ := strings.CutLast(ref, ":")
	if !strings.HasPrefix(tag, "v") || strings.Contains(tag, "/") {
		return "", false
	}
	return tag, true
}

// stableHostname derives a default hostname from seed.
func stableHostname(seed string) string {
	sum := sha256.Sum256([]byte(seed))
	h := hex.EncodeToString(sum[:])
	return "talos-" + h[:3] + "-" + h[3:6]
}

// hostnameOf returns the configured hostname, the platform's, or a default derived from nodeID.
func hostnameOf(cfg config.Provider, platform, nodeID string) string {
	if h := cfg.NetworkHostnameConfig(); h != nil && h.Hostname() != "" {
		return h.Hostname()
	}
	return cmp.Or(platform, stableHostname(nodeID))
}

func newNodeID() string {
	var b [32]byte
	rand.Read(b[:])
	return base64.RawURLEncoding.EncodeToString(b[:])
}
