// Package atlas is an OpenTofu provider for the virtual machines, volumes, networks, backup policies and reserved
// addresses of a Freehold server.
//
// Every object carries its owner in a label. The provider adopts an existing object of the same name
// and owner, so a create can be killed and repeated, and never touches an object of another owner.
package atlas

import (
	"cmp"
	"context"
	"net/http"
	"os"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"freehold.dev/freehold/client"
)

// Address is the provider's source address. The provider is not published in that registry.
const Address = "registry.opentofu.org/freehold/atlas"

type atlasProvider struct {
	version   string
	transport http.RoundTripper // set in the server's own runs
}

// New returns a provider factory for a plugin server.
func New(version string) func() provider.Provider {
	return func() provider.Provider { return &atlasProvider{version: version} }
}

// UseServer makes the provider send all requests through transport, and ignore its configuration
// and environment.
func (p *atlasProvider) UseServer(transport http.RoundTripper) { p.transport = transport }

func (p *atlasProvider) Metadata(_ context.Context, _ provider.MetadataRequest, resp *provider.MetadataResponse) {
	resp.TypeName = "atlas"
	resp.Version = p.version
}

func (p *atlasProvider) Schema(_ context.Context, _ provider.SchemaRequest, resp *provider.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description: "Manages the virtual machines, volumes, networks, backup policies and reserved addresses of a Freehold server.",
		Attributes: map[string]schema.Attribute{
			"server":      schema.StringAttribute{Optional: true, Description: "The server's URL. Defaults to FREEHOLD_SERVER."},
			"token":       schema.StringAttribute{Optional: true, Sensitive: true, Description: "An API token with the edit role. Defaults to FREEHOLD_TOKEN."},
			"ca_file":     schema.StringAttribute{Optional: true, Description: "A PEM bundle that replaces the system's CAs."},
			"fingerprint": schema.StringAttribute{Optional: true, Description: "The fingerprint of the server's key, instead of a CA."},
		},
	}
}

func (p *atlasProvider) Configure(ctx context.Context, req provider.ConfigureRequest, resp *provider.ConfigureResponse) {
	var m struct {
		Server      types.String `tfsdk:"server"`
		Token       types.String `tfsdk:"token"`
		CAFile      types.String `tfsdk:"ca_file"`
		Fingerprint types.String `tfsdk:"fingerprint"`
	}
	if failed(&resp.Diagnostics, req.Config.Get(ctx, &m)) {
		return
	}
	config := client.Config{
		Server: cmp.Or(m.Server.ValueString(), os.Getenv("FREEHOLD_SERVER")), Token: cmp.Or(m.Token.ValueString(), os.Getenv("FREEHOLD_TOKEN")),
		CAFile: m.CAFile.ValueString(), Fingerprint: m.Fingerprint.ValueString(),
	}
	if p.transport != nil {
		config = client.Config{Server: "http://localhost", HTTPClient: &http.Client{Transport: p.transport}}
	}
	if config.Server == "" {
		resp.Diagnostics.AddError("Invalid provider configuration", `set the argument "server" or the environment variable FREEHOLD_SERVER`)
		return
	}
	config.UserAgent = "terraform-provider-atlas/" + p.version
	c, err := client.New(config)
	if err != nil {
		resp.Diagnostics.AddError("Invalid provider configuration", err.Error())
		return
	}
	resp.ResourceData, resp.DataSourceData = c, c
}

func (p *atlasProvider) Resources(context.Context) []func() resource.Resource {
	return []func() resource.Resource{
		func() resource.Resource { return &addressResource{} },
		func() resource.Resource { return &networkResource{} },
		func() resource.Resource { return &policyResource{} },
		func() resource.Resource { return &vmResource{} },
		func() resource.Resource { return &volumeResource{} },
	}
}

func (p *atlasProvider) DataSources(context.Context) []func() datasource.DataSource {
	return []func() datasource.DataSource{func() datasource.DataSource { return &ownedData{} }}
}
