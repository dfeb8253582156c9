package atlas

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

// ModifyPlan marks the public address as unknown if its source changes.
func (r *vmResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if req.State.Raw.IsNull() || req.Plan.Raw.IsNull() {
		return
	}
	for _, name := range []string{"address_pool", "reserved_address"} {
		var planned, stored types.String
		resp.Diagnostics.Append(req.Plan.GetAttribute(ctx, path.Root(name), &planned)...)
		resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root(name), &stored)...)
		if !planned.Equal(stored) {
			resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root("public_ipv4"), types.StringUnknown())...)
		}
	}
}

// changeAddress requests the public address that m describes, waits for it, and completes m.
func (r *vmResource) changeAddress(ctx context.Context, m, old *vmModel) error {
	n := m.spec().Network
	if n.AddressPool == "" && n.ReservedAddress == "" && old.ReservedAddress.ValueString() != "" {
		n.AddressPool = atlasv1.NoAddressPool
	}
	spec := map[string]any{"network": map[string]any{"addressPool": n.AddressPool, "reservedAddress": n.ReservedAddress}}
	if err := r.claim(ctx, m.ref(), spec); err != nil {
		return fmt.Errorf("change the public address: %w", err)
	}
	vm, err := vms(r.client).awaitReady(ctx, m.ref(), vmReadiness)
	if err != nil {
		return fmt.Errorf("wait for the public address: %w", err)
	}
	m.complete(vm)
	return nil
}

// manages reports whether the volumes argument covers v. The copies that a clone was created with have
// device names, and are covered only while the argument lists them.
func (m *vmModel) manages(v atlasv1.VolumeAttachment) bool {
	return v.DeviceName == "" || slices.Contains(m.Volumes, v.Name)
}

// changeVolumes attaches the volumes of m, detaches the others that old manages, and waits until the VM's
// host has done so. Volumes that stay keep their device names.
func (r *vmResource) changeVolumes(ctx context.Context, m, old *vmModel) error {
	vm, err := vms(r.client).read(ctx, m.ref())
	if err != nil {
		return fmt.Errorf("read the volumes: %w", err)
	}
	if vm == nil {
		return fmt.Errorf("%s no longer exists", m.Name)
	}
	attachments := slices.DeleteFunc(vm.Spec.Volumes, func(v atlasv1.VolumeAttachment) bool {
		return old.manages(v) && !slices.Contains(m.Volumes, v.Name)
	})
	for _, name := range m.Volumes {
		if !slices.ContainsFunc(attachments, func(v atlasv1.VolumeAttachment) bool { return v.Name == name }) {
			attachments = append(attachments, atlasv1.VolumeAttachment{Name: name})
		}
	}
	if err := r.claim(ctx, m.ref(), map[string]any{"volumes": attachments}); err != nil {
		return fmt.Errorf("change the volumes: %w", err)
	}
	if _, err := vms(r.client).awaitReady(ctx, m.ref(), vmReadiness); err != nil {
		return fmt.Errorf("wait for the volumes: %w", err)
	}
	return nil
}

// claim patches a VM's spec to name an address or volumes. It briefly retries a refusal, because the
// same apply may be about to detach them from another VM.
func (r *vmResource) claim(ctx context.Context, vm ref, spec map[string]any) error {
	started := time.Now()
	return poll(ctx, requestTimeout, func(ctx context.Context) error {
		err := vms(r.client).patch(ctx, vm, map[string]any{}, spec)
		mayBeInUse := client.IsConflict(err) || rejectsVolume(err)
		if mayBeInUse && time.Since(started) < stallTimeout {
			return pendingError{err}
		}
		return err
	})
}

func rejectsVolume(err error) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && slices.ContainsFunc(e.Causes, func(c meta.Cause) bool { return strings.HasPrefix(c.Field, "spec.volumes[") })
}
