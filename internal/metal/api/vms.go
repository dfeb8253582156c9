package api

import (
	"context"
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	vmsPath = "/v1/vms"
	vmPath  = vmsPath + "/{id}"
)

// VMPath holds the path parameter of a VM route.
type VMPath struct {
	ID string `path:"id" doc:"VM ID: 1 to 64 characters of a-z, 0-9 and '-'."`
}

type (
	vmInput[B any] struct {
		FencedVM
		Body B
	}
	vmQuery struct {
		FencedVM
		UsageQuery
	}
	vmOutput struct {
		Status int
		Body   metalv1.VM
	}
	vmList         struct{ Body metalv1.VMList }
	manifestOutput struct{ Body metalv1.Manifest }
)

func (s *Server) registerVMs() {
	const tag = "Virtual machines"
	accept := func(method, path, id, summary, description string) rest.Operation {
		return route(tag, method, path, id, http.StatusAccepted, summary, description)
	}
	rest.Register(s.api, route(tag, http.MethodGet, vmsPath, "list-vms", 0, "List virtual machines, sorted by ID", ""), s.listVMs)
	rest.Register(s.api, route(tag, http.MethodGet, vmPath, "get-vm", 0, "Get a virtual machine", ""), fencedRead(s.fences, s.getVM))
	rest.Register(s.api, accept(http.MethodPut, vmPath, "create-vm", "Create a virtual machine",
		"Repeating the request returns the current VM, even if URL query strings differ. A different request for the same ID returns 409."),
		fencedChange(s.fences, s.createVM))
	rest.Register(s.api, accept(http.MethodPut, vmPath+"/power", "set-power", "Set the power state",
		"Setting running also starts a VM whose guest powered itself off."), fencedChange(s.fences, s.setPower))
	rest.Register(s.api, accept(http.MethodPost, vmPath+"/restart", "restart-vm", "Restart a virtual machine",
		"Each accepted request causes one restart. The desired power state must be running."), fencedChange(s.fences, s.restartVM))
	rest.Register(s.api, accept(http.MethodPut, vmPath+"/compute", "set-compute", "Replace CPU and memory",
		"A running VM applies the change at its next start and sets observed.restart_required until then. "+
			"A memory increase that does not fit on the host is rejected with insufficient_capacity."), fencedChange(s.fences, s.setCompute))
	rest.Register(s.api, accept(http.MethodPut, vmPath+"/disk", "set-disk", "Grow the disk and set its limits",
		"An increase that does not fit on the host is rejected with insufficient_capacity."), fencedChange(s.fences, s.setDisk))
	rest.Register(s.api, accept(http.MethodPut, vmPath+"/network", "set-network", "Replace the network configuration and firewall",
		"A running guest configures a changed mesh address at its next start; observed.restart_required is set until then."),
		fencedChange(s.fences, s.setNetwork))
	rest.Register(s.api, accept(http.MethodPut, vmPath+"/volumes", "set-volumes", "Replace the attached volumes",
		"Returns 409 if a volume is missing, is not ready or is held by another VM. A volume stays attached while the guest agent reports it as mounted."),
		fencedChange(s.fences, s.setVolumes))
	rest.Register(s.api, accept(http.MethodPut, vmPath+"/storage-pool", "set-storage-pool", "Move the boot disk to a shared storage pool",
		"Returns 409 unless the desired power state is stopped, or if the VM has a restore point, a restore or another move."),
		fencedChange(s.fences, s.setStoragePool))
	rest.Register(s.api, accept(http.MethodPut, vmPath+"/devices", "set-devices", "Replace the devices and discs",
		"Devices change at the next start, and discs at once. Repeating the request refreshes signed URLs."),
		fencedChange(s.fences, s.setDevices))
	const live = "Returns 200 if the running guest received the change, or 202 if it will be delivered later."
	rest.Register(s.api, accept(http.MethodPut, vmPath+"/ssh-keys", "set-ssh-keys", "Replace the SSH keys", live), fencedChange(s.fences, s.setSSHKeys))
	rest.Register(s.api, accept(http.MethodPut, vmPath+"/metadata", "set-metadata", "Replace the metadata", live), fencedChange(s.fences, s.setMetadata))
	for _, part := range []string{"/ssh-keys", "/metadata"} {
		responses := s.api.OpenAPI().Paths[vmPath+part].Put.Responses
		responses["200"] = &huma.Response{Description: "OK", Content: responses["202"].Content}
	}
	rest.Register(s.api, route(tag, http.MethodGet, vmPath+"/manifest", "get-manifest", 0, "Get the manifest", ""), s.getManifest)
	rest.Register(s.api, route(tag, http.MethodPut, vmPath+"/manifest", "set-manifest", 0, "Replace the manifest",
		"The manifest moves with the VM, and does not affect the guest. A sequence number below the stored one returns 409."),
		fencedChange(s.fences, s.setManifest))
	rest.Register(s.api, accept(http.MethodDelete, vmPath, "delete-vm", "Delete a virtual machine",
		"Returns 202 during teardown and 404 afterward."), fencedChange(s.fences, s.deleteVM))
	rest.Register(s.api, accept(http.MethodPost, vmPath+"/recover", "recover-vm", "Take over a virtual machine whose host is fenced",
		"The VM arrives stopped. Returns 409 if this host has it or one of its volumes, or if the storage pool has no record of it."),
		fencedChange(s.fences, s.recoverVM))
	rest.Register(s.api, accept(http.MethodPost, vmPath+"/discard", "discard-vm", "Remove the stale copy of a virtual machine",
		"Kills the guest at once, even during a migration. Returns 404 once the copy is gone, and 409 if its boot disk is not shared."),
		fencedChange(s.fences, s.discardVM))
	rest.Register(s.api, accept(http.MethodPost, vmPath+"/release", "release-vm", "Remove a virtual machine so that another host can recover it",
		"Returns 404 once the copy is gone, and 409 if the guest is running or no other host could recover it."),
		fencedChange(s.fences, s.releaseVM))
}

func (s *Server) listVMs(ctx context.Context, in *UsageQuery) (*vmList, error) {
	records, err := s.VMs.List(ctx)
	if err != nil {
		return nil, err
	}
	out := &vmList{metalv1.VMList{VMs: make([]metalv1.VM, len(records))}}
	for i, r := range records {
		out.Body.VMs[i] = View(r)
	}
	s.addUsage(ctx, *in, out.Body.VMs)
	return out, nil
}

func (s *Server) getVM(ctx context.Context, in *vmQuery) (*vmOutput, error) {
	r, from, err := s.originOf(ctx, in.ID)
	if err != nil {
		return nil, err
	}
	vms := []metalv1.VM{View(r)}
	vms[0].IsCaller = from != elsewhere
	s.addUsage(ctx, in.UsageQuery, vms)
	return &vmOutput{Status: http.StatusOK, Body: vms[0]}, nil
}

func (s *Server) createVM(ctx context.Context, in *vmInput[metalv1.VMSpec]) (*vmOutput, error) {
	return s.accepted(s.VMs.Create(ctx, in.ID, in.Body))
}

func (s *Server) setPower(ctx context.Context, in *vmInput[metalv1.Power]) (*vmOutput, error) {
	if in.Body.State != metalv1.PowerRunning {
		if err := s.refuseIfCaller(ctx, in.ID, "start the VM again, which has kept running"); err != nil {
			return nil, err
		}
	}
	return s.accepted(s.VMs.SetPower(ctx, in.ID, in.Body.State))
}

func (s *Server) restartVM(ctx context.Context, in *FencedVM) (*vmOutput, error) {
	if err := s.checkRestartKeepsCaller(ctx, in.ID); err != nil {
		return nil, err
	}
	return s.accepted(s.VMs.Restart(ctx, in.ID))
}

func (s *Server) setCompute(ctx context.Context, in *vmInput[metalv1.Compute]) (*vmOutput, error) {
	return s.accepted(s.VMs.SetCompute(ctx, in.ID, in.Body))
}

func (s *Server) setDisk(ctx context.Context, in *vmInput[metalv1.Disk]) (*vmOutput, error) {
	return s.accepted(s.VMs.SetDisk(ctx, in.ID, in.Body))
}

func (s *Server) setStoragePool(ctx context.Context, in *vmInput[metalv1.StoragePoolUpdate]) (*vmOutput, error) {
	return s.accepted(s.VMs.SetStoragePool(ctx, in.ID, in.Body.StoragePool))
}

func (s *Server) setVolumes(ctx context.Context, in *vmInput[metalv1.VolumeAttachments]) (*vmOutput, error) {
	if err := s.checkVolumesKeepCaller(ctx, in.ID, in.Body.Volumes); err != nil {
		return nil, err
	}
	return s.accepted(s.VMs.SetVolumes(ctx, in.ID, in.Body.Volumes))
}

func (s *Server) setDevices(ctx context.Context, in *vmInput[metalv1.DeviceUpdate]) (*vmOutput, error) {
	if err := s.checkDevicesKeepCaller(ctx, in.ID, in.Body.Devices); err != nil {
		return nil, err
	}
	return s.accepted(s.VMs.SetDevices(ctx, in.ID, in.Body))
}

func (s *Server) setNetwork(ctx context.Context, in *vmInput[metalv1.NetworkReplacement]) (*vmOutput, error) {
	spec := metalv1.NetworkSpec(in.Body)
	if err := s.checkNetworkKeepsCaller(ctx, in.ID, spec); err != nil {
		return nil, err
	}
	return s.accepted(s.VMs.SetNetwork(ctx, in.ID, spec))
}

func (s *Server) setSSHKeys(ctx context.Context, in *vmInput[metalv1.SSHKeys]) (*vmOutput, error) {
	return s.appliedOrAccepted(s.VMs.SetSSHKeys(ctx, in.ID, in.Body.SSHKeys))
}

func (s *Server) setMetadata(ctx context.Context, in *vmInput[metalv1.Metadata]) (*vmOutput, error) {
	return s.appliedOrAccepted(s.VMs.SetMetadata(ctx, in.ID, in.Body.Metadata))
}

func (s *Server) getManifest(ctx context.Context, in *VMPath) (*manifestOutput, error) {
	r, err := s.VMs.Get(ctx, in.ID)
	if err != nil {
		return nil, err
	}
	return &manifestOutput{r.Spec.Manifest}, nil
}

func (s *Server) setManifest(ctx context.Context, in *vmInput[metalv1.Manifest]) (*vmOutput, error) {
	r, err := s.VMs.SetManifest(ctx, in.ID, in.Body)
	if err != nil {
		return nil, err
	}
	return &vmOutput{Status: http.StatusOK, Body: View(r)}, nil
}

func (s *Server) deleteVM(ctx context.Context, in *FencedVM) (*vmOutput, error) {
	if err := s.refuseIfCaller(ctx, in.ID, "move the server to another machine, from which the deletion continues"); err != nil {
		return nil, err
	}
	r, err := s.VMs.Get(ctx, in.ID)
	if err == nil {
		err = s.VMs.Delete(ctx, in.ID)
	}
	return s.accepted(r, err)
}

func (s *Server) recoverVM(ctx context.Context, in *vmInput[metalv1.Recovery]) (*vmOutput, error) {
	return s.accepted(s.Failover.Recover(ctx, in.ID, in.Body))
}

func (s *Server) discardVM(ctx context.Context, in *FencedVM) (*vmOutput, error) {
	return s.accepted(s.Failover.Discard(ctx, in.ID))
}

func (s *Server) releaseVM(ctx context.Context, in *FencedVM) (*vmOutput, error) {
	return s.accepted(s.Failover.Release(ctx, in.ID))
}

// accepted wakes the reconciler and returns 202.
func (s *Server) accepted(r *vm.Record, err error) (*vmOutput, error) {
	if err != nil {
		return nil, err
	}
	s.Wake(r.Name)
	return &vmOutput{Status: http.StatusAccepted, Body: View(r)}, nil
}

// appliedOrAccepted is like accepted, but returns 200 if the guest already has the change.
func (s *Server) appliedOrAccepted(r *vm.Record, applied bool, err error) (*vmOutput, error) {
	out, err := s.accepted(r, err)
	if err == nil && applied {
		out.Status = http.StatusOK
	}
	return out, err
}
