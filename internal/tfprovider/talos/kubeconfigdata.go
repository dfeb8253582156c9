package talos

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework-timeouts/datasource/timeouts"
	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// kubeconfigData is the deprecated data source talos_cluster_kubeconfig. Unlike the resource, it
// issues a new certificate on every plan.
type kubeconfigData struct{}

type kubeconfigDataModel struct {
	kubeconfigAttributes
	Wait     types.Bool     `tfsdk:"wait"`
	Timeouts timeouts.Value `tfsdk:"timeouts"`
}

func (d *kubeconfigData) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_cluster_kubeconfig"
}

func (d *kubeconfigData) Schema(ctx context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description:        "Fetches a new admin kubeconfig from a control plane machine on every plan.",
		DeprecationMessage: "Use the talos_cluster_kubeconfig resource instead.",
		Attributes: map[string]schema.Attribute{
			"id":                   schema.StringAttribute{Computed: true, Description: "The cluster's name"},
			"node":                 schema.StringAttribute{Required: true, Description: "Address of a control-plane machine: host, or host:port"},
			"endpoint":             schema.StringAttribute{Optional: true, Computed: true, Description: endpointDescription},
			"client_configuration": clientConfigurationDataArgument(),
			"wait": schema.BoolAttribute{Optional: true, DeprecationMessage: "It has no effect.",
				Description: "Accepted for compatibility, without effect"},
			"kubeconfig_raw": schema.StringAttribute{Computed: true, Sensitive: true, Description: "The kubeconfig, YAML"},
			"kubernetes_client_configuration": schema.SingleNestedAttribute{
				Computed: true, Description: "Connection settings from the kubeconfig, for other providers",
				Attributes: map[string]schema.Attribute{
					"host":               schema.StringAttribute{Computed: true, Description: kubeHostDescription},
					"ca_certificate":     schema.StringAttribute{Computed: true, Description: kubeCADescription},
					"client_certificate": schema.StringAttribute{Computed: true, Description: certDescription},
					"client_key":         schema.StringAttribute{Computed: true, Sensitive: true, Description: keyDescription},
				},
			},
			"timeouts": timeouts.Attributes(ctx),
		},
	}
}

func (d *kubeconfigData) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	var m kubeconfigDataModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	if m.Endpoint.IsNull() {
		m.Endpoint = m.Node
	}
	timeout, diags := m.Timeouts.Read(ctx, defaultTimeout)
	resp.Diagnostics.Append(diags...)
	if resp.Diagnostics.HasError() {
		return
	}
	if !m.fetch(ctx, timeout, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}
