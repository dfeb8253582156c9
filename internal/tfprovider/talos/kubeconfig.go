package talos

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/terraform-plugin-framework-timeouts/resource/timeouts"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/objectplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"k8s.io/client-go/tools/clientcmd"
	clientcmdapi "k8s.io/client-go/tools/clientcmd/api"
)

// kubeconfigResource is talos_cluster_kubeconfig.
type kubeconfigResource struct{}

var _ resource.ResourceWithModifyPlan = (*kubeconfigResource)(nil)

// kubeconfigAttributes are shared by the resource and the data source.
type kubeconfigAttributes struct {
	ID                  types.String `tfsdk:"id"`
	Node                types.String `tfsdk:"node"`
	Endpoint            types.String `tfsdk:"endpoint"`
	ClientConfiguration types.Object `tfsdk:"client_configuration"`
	Raw                 types.String `tfsdk:"kubeconfig_raw"`
	Kubernetes          types.Object `tfsdk:"kubernetes_client_configuration"`
}

type kubeconfigModel struct {
	kubeconfigAttributes
	RenewalDuration types.String   `tfsdk:"certificate_renewal_duration"`
	Timeouts        timeouts.Value `tfsdk:"timeouts"`
}

var kubernetesTypes = map[string]attr.Type{
	"host":               types.StringType,
	"ca_certificate":     types.StringType,
	"client_certificate": types.StringType,
	"client_key":         types.StringType,
}

const (
	kubeHostDescription = "URL of the Kubernetes API"
	kubeCADescription   = "CA certificate of the Kubernetes API, as base64-encoded PEM"
)

func (r *kubeconfigResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_cluster_kubeconfig"
}

func (r *kubeconfigResource) Schema(ctx context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	keep := []planmodifier.String{stringplanmodifier.UseStateForUnknown()}
	resp.Schema = schema.Schema{
		Version:     1,
		Description: "Fetches an admin kubeconfig from a control plane machine.",
		Attributes: map[string]schema.Attribute{
			"id":                   schema.StringAttribute{Computed: true, PlanModifiers: keep, Description: "The cluster's name"},
			"node":                 schema.StringAttribute{Required: true, Description: "Address of a control-plane machine: host, or host:port"},
			"endpoint":             schema.StringAttribute{Optional: true, Computed: true, Description: endpointDescription},
			"client_configuration": clientConfigurationArgument(),
			"kubeconfig_raw":       schema.StringAttribute{Computed: true, Sensitive: true, PlanModifiers: keep, Description: "The kubeconfig, YAML"},
			"kubernetes_client_configuration": schema.SingleNestedAttribute{
				Computed: true, PlanModifiers: []planmodifier.Object{objectplanmodifier.UseStateForUnknown()},
				Description: "Connection settings from the kubeconfig, for other providers",
				Attributes: map[string]schema.Attribute{
					"host":               schema.StringAttribute{Computed: true, Description: kubeHostDescription},
					"ca_certificate":     schema.StringAttribute{Computed: true, Description: kubeCADescription},
					"client_certificate": schema.StringAttribute{Computed: true, Description: certDescription},
					"client_key":         schema.StringAttribute{Computed: true, Sensitive: true, Description: keyDescription},
				},
			},
			"certificate_renewal_duration": schema.StringAttribute{Optional: true, Computed: true, Default: stringdefault.StaticString("720h"),
				Validators:  []validator.String{durationValidator{}},
				Description: "How long before expiry the client certificate is renewed. Default 720h"},
			"timeouts": timeouts.Attributes(ctx, timeouts.Opts{Create: true, Update: true}),
		},
	}
}

func (r *kubeconfigResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	planEndpoint(ctx, req, resp)
	if req.Plan.Raw.IsNull() || req.State.Raw.IsNull() || resp.Diagnostics.HasError() {
		return
	}
	var plan, state kubeconfigModel
	resp.Diagnostics.Append(resp.Plan.Get(ctx, &plan)...)
	resp.Diagnostics.Append(req.State.Get(ctx, &state)...)
	if resp.Diagnostics.HasError() || plan.RenewalDuration.IsUnknown() {
		return
	}
	before, _ := time.ParseDuration(plan.RenewalDuration.ValueString())
	if expiresBefore(state.Kubernetes, time.Now().Add(before)) {
		plan.Raw = types.StringUnknown()
		plan.Kubernetes = types.ObjectUnknown(kubernetesTypes)
		resp.Diagnostics.Append(resp.Plan.Set(ctx, &plan)...)
	}
}

func (r *kubeconfigResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var plan kubeconfigModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	if resp.Diagnostics.HasError() {
		return
	}
	timeout, diags := plan.Timeouts.Create(ctx, defaultTimeout)
	resp.Diagnostics.Append(diags...)
	if resp.Diagnostics.HasError() {
		return
	}
	if !plan.fetch(ctx, timeout, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
}

// fetch retrieves a kubeconfig and fills in the computed attributes. It reports whether it succeeded.
func (k *kubeconfigAttributes) fetch(ctx context.Context, timeout time.Duration, diags *diag.Diagnostics) bool {
	m, ok := openMachine(k.Node, k.Endpoint, k.ClientConfiguration, diags)
	if !ok {
		return false
	}
	text, err := m.kubeconfig(ctx, timeout)
	if err != nil {
		diags.AddError(explain(m, fetchingKubeconfig, err, redactKey(m)))
		return false
	}
	config, err := clientcmd.Load(text)
	if err == nil {
		err = clientcmdapi.MinifyConfig(config)
	}
	if err != nil || len(config.Clusters) == 0 || len(config.AuthInfos) == 0 {
		diags.AddError(m.node+" returned an invalid kubeconfig", "The response is not a kubeconfig with a complete current context.")
		return false
	}
	current := config.Contexts[config.CurrentContext]
	cluster := config.Clusters[current.Cluster]
	user := config.AuthInfos[current.AuthInfo]
	k.ID = types.StringValue(current.Cluster)
	k.Raw = types.StringValue(string(text))
	k.Kubernetes = types.ObjectValueMust(kubernetesTypes, map[string]attr.Value{
		"host":               types.StringValue(cluster.Server),
		"ca_certificate":     encodeBase64(cluster.CertificateAuthorityData),
		"client_certificate": encodeBase64(user.ClientCertificateData),
		"client_key":         encodeBase64(user.ClientKeyData),
	})
	return true
}

func (r *kubeconfigResource) Read(context.Context, resource.ReadRequest, *resource.ReadResponse) {}

// Update fetches a new kubeconfig if the plan calls for renewal.
func (r *kubeconfigResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var plan kubeconfigModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	if resp.Diagnostics.HasError() {
		return
	}
	timeout, diags := plan.Timeouts.Update(ctx, defaultTimeout)
	resp.Diagnostics.Append(diags...)
	if resp.Diagnostics.HasError() {
		return
	}
	id := plan.ID
	if plan.Raw.IsUnknown() {
		if !plan.fetch(ctx, timeout, &resp.Diagnostics) {
			return
		}
		plan.ID = id // fetch overwrote the ID, but an apply must not change a planned value.
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
}

// Delete does nothing: the certificate cannot be revoked.
func (r *kubeconfigResource) Delete(context.Context, resource.DeleteRequest, *resource.DeleteResponse) {
}

type durationValidator struct{}

func (durationValidator) Description(context.Context) string { return "a duration such as 720h" }

func (d durationValidator) MarkdownDescription(ctx context.Context) string { return d.Description(ctx) }

func (durationValidator) ValidateString(_ context.Context, req validator.StringRequest, resp *validator.StringResponse) {
	if !known(req.ConfigValue) {
		return
	}
	if d, err := time.ParseDuration(req.ConfigValue.ValueString()); err != nil || d < 0 {
		resp.Diagnostics.AddAttributeError(req.Path, "Invalid duration", fmt.Sprintf("%s must be a duration such as 720h.", req.Path))
	}
}
