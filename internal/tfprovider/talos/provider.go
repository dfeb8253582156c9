// Package talos is an OpenTofu provider that generates Talos secrets and machine configurations,
// applies them and bootstraps etcd. Its schemas match those of siderolabs/talos 0.9 and 0.10, so
// configurations work with either.
package talos

import (
	"context"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource"
)

// Address is the provider's source address at OpenTofu's default registry.
const Address = "registry.opentofu.org/siderolabs/talos"

type talosProvider struct {
	version string
	now     func() time.Time
	failed  failedMachines
	noReset bool
}

// New returns a provider factory for a plugin server. Providers are safe for concurrent use.
func New(version string) func() provider.Provider { return NewAt(version, time.Now) }

// NewEmbedded is like [New], but the provider ignores on_destroy, including in existing states. The
// server resets machines itself, because a recorded address may now belong to another machine.
func NewEmbedded(version string) func() provider.Provider {
	return func() provider.Provider { return &talosProvider{version: version, now: time.Now, noReset: true} }
}

// NewAt is like [New], but uses now to issue and renew client certificates.
func NewAt(version string, now func() time.Time) func() provider.Provider {
	return func() provider.Provider { return &talosProvider{version: version, now: now} }
}

func (p *talosProvider) Metadata(_ context.Context, _ provider.MetadataRequest, resp *provider.MetadataResponse) {
	resp.TypeName = "talos"
	resp.Version = p.version
}

func (p *talosProvider) Schema(_ context.Context, _ provider.SchemaRequest, resp *provider.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description: "Creates Talos clusters: generates secrets and machine configurations, applies them and bootstraps etcd.",
		Attributes: map[string]schema.Attribute{
			"image_factory_url": schema.StringAttribute{
				Optional:    true,
				Description: "Accepted for compatibility; has no effect.",
			},
		},
	}
}

func (p *talosProvider) Configure(context.Context, provider.ConfigureRequest, *provider.ConfigureResponse) {
}

func (p *talosProvider) Resources(context.Context) []func() resource.Resource {
	return []func() resource.Resource{
		func() resource.Resource { return &secretsResource{now: p.now} },
		func() resource.Resource { return &applyResource{failed: &p.failed, noReset: p.noReset} },
		func() resource.Resource { return &bootstrapResource{failed: &p.failed} },
		func() resource.Resource { return &kubeconfigResource{} },
	}
}

func (p *talosProvider) DataSources(context.Context) []func() datasource.DataSource {
	return []func() datasource.DataSource{
		func() datasource.DataSource { return &configurationData{} },
		func() datasource.DataSource { return &clientConfigurationData{} },
		func() datasource.DataSource { return &kubeconfigData{} },
	}
}
