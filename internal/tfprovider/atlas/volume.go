package atlas

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

// volumeResource is atlas_volume. It has no attribute for the host or the VM, so neither is drift.
type volumeResource struct{ baseResource }

type volumeModel struct {
	baseModel
	SizeMiB types.Int64  `tfsdk:"size_mib"`
	Pool    types.String `tfsdk:"storage_pool"`
	Device  types.String `tfsdk:"device"`
}

func volumes(c *client.Client) objects[atlasv1.VolumeSpec, atlasv1.VolumeStatus] {
	return objects[atlasv1.VolumeSpec, atlasv1.VolumeStatus]{client.Volumes(c)}
}

func (r *volumeResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_volume"
}

func (r *volumeResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description: "A disk that exists before its VM and outlives it. No change of an argument replaces it.",
		Attributes: withBase(map[string]schema.Attribute{
			"size_mib": schema.Int64Attribute{Required: true, Description: "The size in MiB. It can grow, but cannot shrink."},
			"storage_pool": schema.StringAttribute{Optional: true, Computed: true, PlanModifiers: keep, Validators: notEmpty,
				Description: "The pool that stores the volume. By default, local. A change copies the data, and requires the volume to be detached."},
			"device": schema.StringAttribute{Computed: true, PlanModifiers: keep, Description: "The volume's path in a Linux guest."},
		}),
	}
}

// ModifyPlan rejects the changes that would need a new volume, because a replacement erases the data.
func (r *volumeResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if req.State.Raw.IsNull() || req.Plan.Raw.IsNull() {
		return
	}
	for _, name := range []string{"name", "owner"} {
		var planned, stored types.String
		resp.Diagnostics.Append(req.Plan.GetAttribute(ctx, path.Root(name), &planned)...)
		resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root(name), &stored)...)
		if !planned.Equal(stored) {
			resp.Diagnostics.AddAttributeError(path.Root(name), "A volume cannot be replaced",
				fmt.Sprintf("%s must remain %s. To change it, add another volume and copy the data.", name, stored))
		}
	}
	size := path.Root("size_mib")
	var planned, stored types.Int64
	resp.Diagnostics.Append(req.Plan.GetAttribute(ctx, size, &planned)...)
	resp.Diagnostics.Append(req.State.GetAttribute(ctx, size, &stored)...)
	if !planned.IsUnknown() && planned.ValueInt64() < stored.ValueInt64() {
		resp.Diagnostics.AddAttributeError(size, "A volume cannot shrink", fmt.Sprintf("size_mib must be at least %s.", stored))
	}
}

// Create stores no state after an error. OpenTofu would taint the volume, and erase it in the next
// apply, although an adopted volume may have data.
func (r *volumeResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var m volumeModel
	if failed(&resp.Diagnostics, req.Plan.Get(ctx, &m)) {
		return
	}
	if !report(&resp.Diagnostics, "Failed to create volume "+m.Name, r.create(ctx, &m)) {
		resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
	}
}

func (r *volumeResource) create(ctx context.Context, m *volumeModel) error {
	spec := atlasv1.VolumeSpec{SizeMiB: m.SizeMiB.ValueInt64(), StoragePool: m.Pool.ValueString()}
	v, err := volumes(r.client).ensure(ctx, m.ref(), m.allLabels(), spec)
	if err != nil {
		return err
	}
	m.ID = types.StringValue(v.Metadata.UID)
	m.Pool = types.StringValue(cmp.Or(spec.StoragePool, v.Spec.StoragePool))
	// An adopted volume may differ from the configuration.
	if err := r.patch(ctx, m, baseModel{}); err != nil {
		return err
	}
	return r.awaitSize(ctx, m)
}

func (r *volumeResource) patch(ctx context.Context, m *volumeModel, old baseModel) error {
	spec := map[string]any{"sizeMiB": m.SizeMiB.ValueInt64(), "storagePool": m.Pool.ValueString()}
	return volumes(r.client).patch(ctx, m.ref(), m.labelPatch(old), spec)
}

// awaitSize waits until the volume has the requested size, and completes m.
func (r *volumeResource) awaitSize(ctx context.Context, m *volumeModel) error {
	v, err := volumes(r.client).awaitReady(ctx, m.ref(), volumeReadiness)
	if err != nil {
		return err
	}
	m.Device = types.StringValue(v.Status.Device)
	return nil
}

// move requests the pool of m, and waits until the volume is there. After an error, the copy may continue.
func (r *volumeResource) move(ctx context.Context, m *volumeModel) error {
	if err := volumes(r.client).patch(ctx, m.ref(), m.labelPatch(m.baseModel), map[string]any{"storagePool": m.Pool.ValueString()}); err != nil {
		return err
	}
	_, err := volumes(r.client).awaitReady(ctx, m.ref(), volumeReadiness)
	return err
}

func volumeReadiness(s atlasv1.VolumeStatus) meta.Readiness { return s.Readiness }

func (r *volumeResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m volumeModel
	if failed(&resp.Diagnostics, req.State.Get(ctx, &m)) {
		return
	}
	v, err := volumes(r.client).read(ctx, m.refByName())
	if report(&resp.Diagnostics, "Failed to read volume "+m.Name, err) {
		return
	}
	if v == nil {
		resp.State.RemoveResource(ctx)
		return
	}
	m.refresh(v.Metadata)
	// Until the host has reserved an increase, the plan keeps showing it.
	m.SizeMiB = types.Int64Value(cmp.Or(v.Status.SizeMiB, v.Spec.SizeMiB))
	m.Pool = types.StringValue(v.Spec.StoragePool)
	m.Device = types.StringValue(v.Status.Device)
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}

func (r *volumeResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var m, old volumeModel
	if failed(&resp.Diagnostics, req.Plan.Get(ctx, &m)) || failed(&resp.Diagnostics, req.State.Get(ctx, &old)) {
		return
	}
	if !m.Pool.Equal(old.Pool) {
		if report(&resp.Diagnostics, "Failed to move volume "+m.Name, r.move(ctx, &m)) {
			return
		}
		old.Pool = m.Pool // Withdrawing an increase must not move the volume back.
	}
	err := r.patch(ctx, &m, old.baseModel)
	if err == nil && !m.SizeMiB.Equal(old.SizeMiB) {
		if err = r.awaitSize(ctx, &m); err != nil {
			// Withdraw the increase. Otherwise it could take effect after the configuration has been reverted.
			err = errors.Join(err, r.patch(ctx, &old, m.baseModel))
		}
	}
	if !report(&resp.Diagnostics, "Failed to update volume "+m.Name, err) {
		resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
	}
}

func (r *volumeResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m volumeModel
	if failed(&resp.Diagnostics, req.State.Get(ctx, &m)) {
		return
	}
	err := volumes(r.client).remove(ctx, m.ref(), volumeReadiness)
	report(&resp.Diagnostics, "Failed to delete volume "+m.Name, err)
}
