package talos

import (
	"cmp"
	"context"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/siderolabs/talos/pkg/machinery/gendata"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

// configurationData is the data source talos_machine_configuration.
type configurationData struct{}

var _ datasource.DataSourceWithValidateConfig = (*configurationData)(nil)

type configurationModel struct {
	ID                   types.String `tfsdk:"id"`
	ClusterName          types.String `tfsdk:"cluster_name"`
	ClusterEndpoint      types.String `tfsdk:"cluster_endpoint"`
	MachineSecrets       types.Object `tfsdk:"machine_secrets"`
	MachineType          types.String `tfsdk:"machine_type"`
	ConfigPatches        types.List   `tfsdk:"config_patches"`
	KubernetesVersion    types.String `tfsdk:"kubernetes_version"`
	TalosVersion         types.String `tfsdk:"talos_version"`
	Docs                 types.Bool   `tfsdk:"docs"`
	Examples             types.Bool   `tfsdk:"examples"`
	MachineConfiguration types.String `tfsdk:"machine_configuration"`
}

func (d *configurationData) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_machine_configuration"
}

func (d *configurationData) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{
		Description: "Generates the configuration of a control-plane or worker machine.",
		Attributes: map[string]schema.Attribute{
			"id": schema.StringAttribute{Computed: true, Description: "The cluster's name"},
			"cluster_name": schema.StringAttribute{Required: true, Description: "Name of the cluster",
				Validators: []validator.String{stringvalidator.LengthAtLeast(1)}},
			"cluster_endpoint": schema.StringAttribute{Required: true, Description: "The https URL of the Kubernetes API"},
			"machine_secrets":  machineSecretsArgument(),
			"machine_type": schema.StringAttribute{Required: true, Description: "controlplane or worker",
				Validators: []validator.String{stringvalidator.OneOf(string(cloudv1.RoleControlPlane), string(cloudv1.RoleWorker))}},
			"config_patches": schema.ListAttribute{Optional: true, ElementType: types.StringType,
				Description: "Patches in order: partial documents (strategic merge) or JSON6902 operations, YAML or JSON"},
			"kubernetes_version": schema.StringAttribute{Optional: true, Description: "Kubernetes version. Default: " + talos.DefaultKubernetesVersion},
			"talos_version": schema.StringAttribute{Optional: true, Validators: []validator.String{talosVersionValidator{}},
				Description: "The Talos version whose features are used, such as v1.12 or 1.12.6. " +
					"A full version also selects the installer. Default: the newest supported"},
			"docs":                  schema.BoolAttribute{Optional: true, Description: "Include field documentation as comments. Default false"},
			"examples":              schema.BoolAttribute{Optional: true, Description: "Include examples as comments. Default false"},
			"machine_configuration": schema.StringAttribute{Computed: true, Sensitive: true, Description: "The configuration: YAML documents, secrets included"},
		},
	}
}

func (d *configurationData) ValidateConfig(ctx context.Context, req datasource.ValidateConfigRequest, resp *datasource.ValidateConfigResponse) {
	var m configurationModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	if known(m.ClusterEndpoint) {
		if err := talos.CheckEndpoint(m.ClusterEndpoint.ValueString()); err != nil {
			resp.Diagnostics.AddAttributeError(path.Root("cluster_endpoint"), "Invalid cluster endpoint", sentence(err))
		}
	}
	checkPatches(m.ConfigPatches, &resp.Diagnostics)
	if !known(m.KubernetesVersion) {
		return
	}
	at := path.Root("kubernetes_version")
	version := strings.TrimPrefix(m.KubernetesVersion.ValueString(), "v")
	if err := talos.CheckKubernetesVersion(version); err != nil {
		resp.Diagnostics.AddAttributeError(at, "Invalid Kubernetes version", sentence(err))
		return
	}
	if m.TalosVersion.IsUnknown() || resp.Diagnostics.HasError() {
		return
	}
	talosVersion := cmp.Or(m.TalosVersion.ValueString(), gendata.VersionTag)
	if strings.Count(talosVersion, ".") < 2 {
		// A version such as v1.12 only selects the config's features. The machines may run any later
		// Talos version, so compatibility cannot be checked.
		return
	}
	if err := talos.CheckSupported(talosVersion, version); err != nil {
		resp.Diagnostics.AddAttributeError(at, "Incompatible versions", sentence(err))
	}
}

func (d *configurationData) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	var m configurationModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	s, ok := readMachineSecrets(m.MachineSecrets, &resp.Diagnostics)
	if !ok {
		return
	}
	patches, _ := stringList(m.ConfigPatches)
	text, err := talos.Generate(talos.ConfigInput{
		Cluster:           m.ClusterName.ValueString(),
		Endpoint:          m.ClusterEndpoint.ValueString(),
		Role:              cloudv1.Role(m.MachineType.ValueString()),
		TalosVersion:      m.TalosVersion.ValueString(),
		KubernetesVersion: strings.TrimPrefix(m.KubernetesVersion.ValueString(), "v"),
		Patches:           patches,
		Docs:              m.Docs.ValueBool(),
		Examples:          m.Examples.ValueBool(),
	}, s)
	if err != nil {
		addConfigError(&resp.Diagnostics, err)
		return
	}
	m.ID = m.ClusterName
	m.MachineConfiguration = types.StringValue(string(text))
	// Record the defaults that were used.
	m.KubernetesVersion = types.StringValue(cmp.Or(m.KubernetesVersion.ValueString(), talos.DefaultKubernetesVersion))
	m.TalosVersion = types.StringValue(cmp.Or(m.TalosVersion.ValueString(), talos.DefaultTalosVersion))
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}
