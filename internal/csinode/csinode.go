// Package csinode is the node plugin of the CSI driver. It formats, mounts and grows the volumes that the
// server has attached to its VM, and talks only to the kubelet.
//
// It runs mkfs, e2fsck and the resize tools from its PATH, where its pod has those of Talos. Talos has neither
// mount nor blkid, so the plugin does their work itself.
package csinode

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"github.com/moby/locker"
	"google.golang.org/grpc"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
	"k8s.io/mount-utils"

	cloudv1 "freehold.dev/freehold/api/cloud"
	metalv1 "freehold.dev/freehold/api/metal"
)

// Config configures a [Plugin]. All fields are required.
type Config struct {
	// Node is the name of the Kubernetes Node.
	Node    string
	Version string
	// Sysfs is where sysfs is mounted.
	Sysfs  string
	Logger *slog.Logger
}

// Plugin implements the identity and node services of CSI.
type Plugin struct {
	csi.UnimplementedIdentityServer
	csi.UnimplementedNodeServer
	cfg     Config
	mounter mount.Interface
	volumes locker.Locker
}

// New returns a plugin.
func New(cfg Config) *Plugin {
	return &Plugin{cfg: cfg, mounter: syscallMounter{&mount.Mounter{}}}
}

// Serve listens on a socket in the kubelet's plugin directory, and calls registered whenever the kubelet
// accepts the plugin. It returns when ctx is done, or if the kubelet rejects the plugin.
func (p *Plugin) Serve(ctx context.Context, socket string, registered func() error) error {
	if err := runTool(ctx, "mkfs.ext4", "-V"); err != nil {
		return fmt.Errorf("check the machine's file system tools: %w", err)
	}
	if err := os.Remove(socket); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove the previous socket: %w", err)
	}
	listener, err := new(net.ListenConfig).Listen(ctx, "unix", socket)
	if err != nil {
		return fmt.Errorf("listen for the kubelet: %w", err)
	}
	serving, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	server := grpc.NewServer(grpc.UnaryInterceptor(p.intercept))
	csi.RegisterIdentityServer(server, p)
	csi.RegisterNodeServer(server, p)
	registration.RegisterRegistrationServer(server, &registrar{socket: socket, registered: registered, fail: fail})
	context.AfterFunc(serving, server.GracefulStop)
	err = server.Serve(listener)
	select {
	case <-ctx.Done():
		return nil
	default:
		return errors.Join(err, context.Cause(serving))
	}
}

// intercept runs the calls for one volume in turn, because the kubelet repeats a call that has timed out.
func (p *Plugin) intercept(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if r, ok := req.(interface{ GetVolumeId() string }); ok {
		p.volumes.Lock(r.GetVolumeId())
		defer func() { _ = p.volumes.Unlock(r.GetVolumeId()) }()
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	response, err := handler(ctx, req)
	if err != nil {
		p.cfg.Logger.WarnContext(ctx, "call failed", "method", info.FullMethod, "error", err)
	}
	return response, err
}

// registrar answers the kubelet's plugin watcher.
type registrar struct {
	registration.UnimplementedRegistrationServer
	socket     string
	registered func() error
	fail       func(error)
}

func (r *registrar) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{Type: registration.CSIPlugin, Name: cloudv1.CSIDriver, Endpoint: r.socket, SupportedVersions: []string{"1.0.0"}}, nil
}

func (r *registrar) NotifyRegistrationStatus(_ context.Context, s *registration.RegistrationStatus) (*registration.RegistrationStatusResponse, error) {
	if !s.PluginRegistered {
		r.fail(fmt.Errorf("the kubelet rejected the plugin: %s", s.Error))
	} else if err := r.registered(); err != nil {
		r.fail(fmt.Errorf("record the registration: %w", err))
	}
	return &registration.RegistrationStatusResponse{}, nil
}

// GetPluginInfo implements [csi.IdentityServer].
func (p *Plugin) GetPluginInfo(context.Context, *csi.GetPluginInfoRequest) (*csi.GetPluginInfoResponse, error) {
	return &csi.GetPluginInfoResponse{Name: cloudv1.CSIDriver, VendorVersion: p.cfg.Version}, nil
}

// GetPluginCapabilities describes the whole driver, whose controller service runs in the server.
func (*Plugin) GetPluginCapabilities(context.Context, *csi.GetPluginCapabilitiesRequest) (*csi.GetPluginCapabilitiesResponse, error) {
	controller := &csi.PluginCapability_Service{Type: csi.PluginCapability_Service_CONTROLLER_SERVICE}
	expansion := &csi.PluginCapability_VolumeExpansion{Type: csi.PluginCapability_VolumeExpansion_ONLINE}
	return &csi.GetPluginCapabilitiesResponse{Capabilities: []*csi.PluginCapability{
		{Type: &csi.PluginCapability_Service_{Service: controller}},
		{Type: &csi.PluginCapability_VolumeExpansion_{VolumeExpansion: expansion}},
	}}, nil
}

// Probe implements [csi.IdentityServer].
func (*Plugin) Probe(context.Context, *csi.ProbeRequest) (*csi.ProbeResponse, error) {
	return &csi.ProbeResponse{}, nil
}

// NodeGetInfo reports no topology, because any node can get any volume.
func (p *Plugin) NodeGetInfo(context.Context, *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	return &csi.NodeGetInfoResponse{NodeId: p.cfg.Node, MaxVolumesPerNode: metalv1.MaxVolumes}, nil
}

// NodeGetCapabilities implements [csi.NodeServer].
func (*Plugin) NodeGetCapabilities(context.Context, *csi.NodeGetCapabilitiesRequest) (*csi.NodeGetCapabilitiesResponse, error) {
	response := &csi.NodeGetCapabilitiesResponse{}
	for _, rpc := range []csi.NodeServiceCapability_RPC_Type{
		csi.NodeServiceCapability_RPC_STAGE_UNSTAGE_VOLUME,
		csi.NodeServiceCapability_RPC_EXPAND_VOLUME,
		csi.NodeServiceCapability_RPC_GET_VOLUME_STATS,
	} {
		response.Capabilities = append(response.Capabilities, &csi.NodeServiceCapability{
			Type: &csi.NodeServiceCapability_Rpc{Rpc: &csi.NodeServiceCapability_RPC{Type: rpc}},
		})
	}
	return response, nil
}
