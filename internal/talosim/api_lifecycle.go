package talosim

import (
	"context"
	"errors"
	"strings"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Reboot implements the machine API.
func (*machineService) Reboot(ctx context.Context, in *machineapi.RebootRequest) (*machineapi.RebootResponse, error) {
	actor := newActorID()
	if err := sessionFrom(ctx).submit(command{kind: commandReboot, actor: actor}); err != nil {
		return nil, err
	}
	return &machineapi.RebootResponse{Messages: []*machineapi.Reboot{{ActorId: actor}}}, nil
}

// Shutdown implements the machine API.
func (*machineService) Shutdown(ctx context.Context, in *machineapi.ShutdownRequest) (*machineapi.ShutdownResponse, error) {
	actor := newActorID()
	if err := sessionFrom(ctx).submit(command{kind: commandShutdown, actor: actor}); err != nil {
		return nil, err
	}
	return &machineapi.ShutdownResponse{Messages: []*machineapi.Shutdown{{ActorId: actor}}}, nil
}

// Reset implements the machine API.
func (*machineService) Reset(ctx context.Context, in *machineapi.ResetRequest) (*machineapi.ResetResponse, error) {
	if in.UserDisksToWipe != nil && in.Mode == machineapi.ResetRequest_SYSTEM_DISK {
		return nil, errors.New("reset failed: invalid input, wipe mode SYSTEM_DISK doesn't support UserDisksToWipe parameter")
	}
	cmd := command{kind: commandReset, actor: newActorID(), graceful: in.GetGraceful(), reboot: in.GetReboot()}
	for _, p := range in.GetSystemPartitionsToWipe() {
		switch p.GetLabel() {
		case constants.StatePartitionLabel:
			cmd.wipeState = true
		case constants.EphemeralPartitionLabel:
			cmd.wipeEphemeral = true
		case constants.MetaPartitionLabel:
		default:
			name, isUserVolume := strings.CutPrefix(p.GetLabel(), constants.UserVolumePrefix)
			if !isUserVolume {
				return nil, status.Errorf(codes.InvalidArgument, "reset failed: partition with label %q wasn't found", p.GetLabel())
			}
			cmd.wipeMounts = append(cmd.wipeMounts, constants.UserVolumeMountPoint+"/"+name)
		}
	}
	if len(in.GetSystemPartitionsToWipe()) == 0 && in.Mode != machineapi.ResetRequest_USER_DISKS {
		cmd.wipeState, cmd.wipeEphemeral = true, true
	}
	if err := sessionFrom(ctx).submit(cmd); err != nil {
		return nil, err
	}
	return &machineapi.ResetResponse{Messages: []*machineapi.Reset{{ActorId: cmd.actor}}}, nil
}

// Bootstrap implements the machine API. It makes this machine the cluster's first etcd member.
func (*machineService) Bootstrap(ctx context.Context, in *machineapi.BootstrapRequest) (*machineapi.BootstrapResponse, error) {
	s := sessionFrom(ctx)
	if !s.machineType().IsControlPlane() {
		return nil, status.Error(codes.FailedPrecondition, "bootstrap can only be performed on a control plane node")
	}
	if !s.hasService("etcd") {
		return nil, status.Error(codes.FailedPrecondition, "bootstrap is not available yet")
	}
	if _, wrong := s.m.fault(WrongClock); wrong {
		return nil, status.Error(codes.FailedPrecondition, "time is not in sync yet")
	}
	if s.m.etcdMemberID() != 0 {
		return nil, status.Error(codes.AlreadyExists, errDataNotEmpty.Error())
	}
	if len(s.cluster.memberList()) > 0 && !in.GetRecoverEtcd() {
		return nil, status.Error(codes.AlreadyExists, errDataNotEmpty.Error())
	}
	s.m.mu.Lock()
	s.bootstrapRequested = true
	s.recoverRequested = in.GetRecoverEtcd()
	s.m.mu.Unlock()
	s.bootstrapEtcd()
	return &machineapi.BootstrapResponse{Messages: []*machineapi.Bootstrap{{}}}, nil
}
