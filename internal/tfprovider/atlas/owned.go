package atlas

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"freehold.dev/freehold/client"
)

// ownedData is atlas_owned.
type ownedData struct{ client *client.Client }

func (d *ownedData) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_owned"
}

func (d *ownedData) Configure(_ context.Context, req datasource.ConfigureRequest, _ *datasource.ConfigureResponse) {
	d.client, _ = req.ProviderData.(*client.Client)
}

func (d *ownedData) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description: "Lists the objects of an owner, including those that are missing from the state.",
		Attributes: map[string]schema.Attribute{
			"owner":              schema.StringAttribute{Required: true, Validators: notEmpty, Description: "The owner."},
			"virtual_machines":   schema.SetAttribute{Computed: true, ElementType: types.StringType, Description: "The names of its VMs."},
			"reserved_addresses": schema.SetAttribute{Computed: true, ElementType: types.StringType, Description: "The names of its reserved addresses."},
		},
	}
}

func (d *ownedData) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	var m struct {
		Owner     string   `tfsdk:"owner"`
		VMs       []string `tfsdk:"virtual_machines"`
		Addresses []string `tfsdk:"reserved_addresses"`
	}
	if failed(&resp.Diagnostics, req.Config.Get(ctx, &m)) {
		return
	}
	var err error
	m.VMs, err = vms(d.client).names(ctx, m.Owner)
	if err == nil {
		m.Addresses, err = addresses(d.client).names(ctx, m.Owner)
	}
	if !report(&resp.Diagnostics, "Failed to list the objects of "+m.Owner, err) {
		resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
	}
}
