package atlas

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

// addressResource is atlas_reserved_address.
type addressResource struct{ baseResource }

type addressModel struct {
	baseModel
	Pool    types.String `tfsdk:"address_pool"`
	Address types.String `tfsdk:"address"`
}

func addresses(c *client.Client) objects[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus] {
	return objects[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus]{client.ReservedAddresses(c)}
}

func (r *addressResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_reserved_address"
}

func (r *addressResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description: "A public address that exists before its VM and outlives it.",
		Attributes: withBase(map[string]schema.Attribute{
			"address_pool": schema.StringAttribute{Optional: true, Computed: true, PlanModifiers: keepOrReplace, Validators: notEmpty,
				Description: "The pool to take the address from. By default, the default pool."},
			"address": schema.StringAttribute{Computed: true, PlanModifiers: keep, Description: "The IPv4 address."},
		}),
	}
}

func (r *addressResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var m addressModel
	if failed(&resp.Diagnostics, req.Plan.Get(ctx, &m)) {
		return
	}
	a, err := addresses(r.client).ensure(ctx, m.ref(), m.allLabels(), atlasv1.ReservedAddressSpec{AddressPool: m.Pool.ValueString()})
	if report(&resp.Diagnostics, "Failed to reserve address "+m.Name, err) {
		return
	}
	m.ID = types.StringValue(a.Metadata.UID)
	m.Address = types.StringValue(a.Spec.Address.String())
	if m.Pool.IsUnknown() {
		m.Pool = types.StringValue(a.Spec.AddressPool)
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}

func (r *addressResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m addressModel
	if failed(&resp.Diagnostics, req.State.Get(ctx, &m)) {
		return
	}
	a, err := addresses(r.client).read(ctx, m.refByName())
	if report(&resp.Diagnostics, "Failed to read reserved address "+m.Name, err) {
		return
	}
	if a == nil {
		resp.State.RemoveResource(ctx)
		return
	}
	m.refresh(a.Metadata)
	m.Pool = types.StringValue(a.Spec.AddressPool)
	m.Address = types.StringValue(a.Spec.Address.String())
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}

func (r *addressResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var m, old addressModel
	if failed(&resp.Diagnostics, req.Plan.Get(ctx, &m)) || failed(&resp.Diagnostics, req.State.Get(ctx, &old)) {
		return
	}
	err := addresses(r.client).patch(ctx, m.ref(), m.labelPatch(old.baseModel), map[string]any{})
	if !report(&resp.Diagnostics, "Failed to update reserved address "+m.Name, err) {
		resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
	}
}

func (r *addressResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m addressModel
	if failed(&resp.Diagnostics, req.State.Get(ctx, &m)) {
		return
	}
	err := addresses(r.client).remove(ctx, m.ref(), func(s atlasv1.ReservedAddressStatus) meta.Readiness { return s.Readiness })
	report(&resp.Diagnostics, "Failed to delete reserved address "+m.Name, err)
}
