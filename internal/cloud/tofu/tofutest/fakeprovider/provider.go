// Package fakeprovider is an OpenTofu provider for [tofutest.Thing].
package fakeprovider

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
)

// New returns the provider.
func New() provider.Provider { return &fakeProvider{} }

type fakeProvider struct{}

func (*fakeProvider) Metadata(_ context.Context, _ provider.MetadataRequest, r *provider.MetadataResponse) {
	r.TypeName = "fake"
}
func (*fakeProvider) Schema(context.Context, provider.SchemaRequest, *provider.SchemaResponse) {}
func (*fakeProvider) Configure(context.Context, provider.ConfigureRequest, *provider.ConfigureResponse) {
}
func (*fakeProvider) DataSources(context.Context) []func() datasource.DataSource { return nil }
func (*fakeProvider) Resources(context.Context) []func() resource.Resource {
	return []func() resource.Resource{func() resource.Resource { return &thing{} }}
}

type thing struct{}

type thingModel struct {
	Path   types.String `tfsdk:"path"`
	Text   types.String `tfsdk:"text"`
	Kind   types.String `tfsdk:"kind"`
	Delay  types.Int64  `tfsdk:"delay_ms"`
	Hang   types.Bool   `tfsdk:"hang"`
	Fail   types.String `tfsdk:"fail"`
	Secret types.String `tfsdk:"secret"`
}

func (*thing) Metadata(_ context.Context, _ resource.MetadataRequest, r *resource.MetadataResponse) {
	r.TypeName = "fake_thing"
}

func (*thing) Schema(_ context.Context, _ resource.SchemaRequest, r *resource.SchemaResponse) {
	replace := []planmodifier.String{stringplanmodifier.RequiresReplace()}
	r.Schema = schema.Schema{Attributes: map[string]schema.Attribute{
		"path":     schema.StringAttribute{Required: true, PlanModifiers: replace},
		"kind":     schema.StringAttribute{Optional: true, PlanModifiers: replace},
		"text":     schema.StringAttribute{Optional: true},
		"delay_ms": schema.Int64Attribute{Optional: true},
		"hang":     schema.BoolAttribute{Optional: true},
		"fail":     schema.StringAttribute{Optional: true},
		"secret":   schema.StringAttribute{Optional: true, Sensitive: true},
	}}
}

func (*thing) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var m thingModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &m)...)
	if m.Hang.ValueBool() {
		_ = os.WriteFile(m.Path.ValueString()+".hangs", nil, 0o600)
		select {} // Ignore cancellation.
	}
	if f := m.Fail.ValueString(); f != "" {
		resp.Diagnostics.AddError(tofutest.FailureSummary, f)
		return
	}
	if err := m.create(ctx); err != nil {
		resp.Diagnostics.AddError("Failed to create resource", err.Error())
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}

func (m *thingModel) create(ctx context.Context) error {
	return tofutest.Create(ctx, m.Path.ValueString(), m.Text.ValueString(), time.Duration(m.Delay.ValueInt64())*time.Millisecond)
}

// Read detects out-of-band changes.
func (*thing) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m thingModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	text, err := os.ReadFile(m.Path.ValueString())
	switch {
	case errors.Is(err, os.ErrNotExist):
		resp.State.RemoveResource(ctx)
	case err != nil:
		resp.Diagnostics.AddError("Failed to read resource", err.Error())
	case string(text) != m.Text.ValueString():
		m.Text = types.StringValue(string(text))
		resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
	}
}

func (*thing) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var m thingModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &m)...)
	if err := m.create(ctx); err != nil {
		resp.Diagnostics.AddError("Failed to update resource", err.Error())
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}

func (*thing) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m thingModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if err := os.Remove(m.Path.ValueString()); err != nil && !errors.Is(err, os.ErrNotExist) {
		resp.Diagnostics.AddError("Failed to delete resource", err.Error())
	}
}
