package talos

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/objectplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"go.yaml.in/yaml/v4"
	certutil "k8s.io/client-go/util/cert"

	"freehold.dev/freehold/internal/cloud/talos"
)

// renewBefore is how long before expiry the client certificate is renewed.
const renewBefore = 30 * 24 * time.Hour

// secretsResource is talos_machine_secrets.
type secretsResource struct{ now func() time.Time }

var (
	_ resource.ResourceWithModifyPlan  = (*secretsResource)(nil)
	_ resource.ResourceWithImportState = (*secretsResource)(nil)
)

type secretsModel struct {
	ID                  types.String `tfsdk:"id"`
	TalosVersion        types.String `tfsdk:"talos_version"`
	MachineSecrets      types.Object `tfsdk:"machine_secrets"`
	ClientConfiguration types.Object `tfsdk:"client_configuration"`
}

func (r *secretsResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_machine_secrets"
}

func (r *secretsResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		Version:     1,
		Description: "Generates the root secrets of a Talos cluster and admin credentials for its machines.",
		Attributes: map[string]schema.Attribute{
			"id": schema.StringAttribute{Computed: true, Description: "Always machine_secrets",
				PlanModifiers: []planmodifier.String{stringplanmodifier.UseStateForUnknown()}},
			"talos_version": schema.StringAttribute{Optional: true, Computed: true,
				Description:   "The Talos version to generate the secrets for, such as v1.12 or 1.12.6. Default: the newest supported",
				Validators:    []validator.String{talosVersionValidator{}},
				PlanModifiers: []planmodifier.String{stringplanmodifier.UseStateForUnknown()}},
			"machine_secrets": machineSecretsAttribute(),
			"client_configuration": schema.SingleNestedAttribute{
				Computed: true, PlanModifiers: []planmodifier.Object{objectplanmodifier.UseStateForUnknown()},
				Description: "Admin credentials for the Talos API, renewed 30 days before they expire",
				Attributes: map[string]schema.Attribute{
					"ca_certificate":     schema.StringAttribute{Computed: true, Description: caDescription},
					"client_certificate": schema.StringAttribute{Computed: true, Description: certDescription},
					"client_key":         schema.StringAttribute{Computed: true, Sensitive: true, Description: keyDescription},
				},
			},
		},
	}
}

func (r *secretsResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if req.Plan.Raw.IsNull() {
		return
	}
	var plan secretsModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	var requested types.String
	resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root("talos_version"), &requested)...)
	if resp.Diagnostics.HasError() {
		return
	}
	if requested.IsNull() && plan.TalosVersion.IsUnknown() {
		plan.TalosVersion = types.StringValue(talos.DefaultTalosVersion)
	}
	if !req.State.Raw.IsNull() {
		var state secretsModel
		resp.Diagnostics.Append(req.State.Get(ctx, &state)...)
		if resp.Diagnostics.HasError() {
			return
		}
		if known(plan.TalosVersion) && known(state.TalosVersion) &&
			talos.UsesSecretbox(plan.TalosVersion.ValueString()) != talos.UsesSecretbox(state.TalosVersion.ValueString()) {
			resp.Diagnostics.AddAttributeError(path.Root("talos_version"), "Secrets cannot change their encryption",
				fmt.Sprintf("The secrets were generated for Talos %s, and Talos 1.3 changed the encryption of Kubernetes secrets. "+
					"Keep talos_version unchanged on this resource; the machines can still run a newer Talos.", state.TalosVersion.ValueString()))
			return
		}
		if expiresBefore(state.ClientConfiguration, r.now().Add(renewBefore)) {
			plan.ClientConfiguration = types.ObjectUnknown(clientConfigurationTypes)
		}
	}
	resp.Diagnostics.Append(resp.Plan.Set(ctx, &plan)...)
}

func known(s types.String) bool { return !s.IsNull() && !s.IsUnknown() }

// expiresBefore reports whether the client_certificate in object expires before t or is invalid.
func expiresBefore(object types.Object, t time.Time) bool {
	text, _ := object.Attributes()["client_certificate"].(types.String)
	data, err := base64.StdEncoding.DecodeString(text.ValueString())
	if err != nil {
		return true
	}
	certs, err := certutil.ParseCertsPEM(data)
	return err != nil || certs[0].NotAfter.Before(t)
}

func (r *secretsResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var plan secretsModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	if resp.Diagnostics.HasError() {
		return
	}
	s, err := talos.NewSecrets(plan.TalosVersion.ValueString())
	if err != nil {
		resp.Diagnostics.AddError("Failed to generate secrets", sentence(err))
		return
	}
	if err := plan.fill(s.WithClock(r.now)); err != nil {
		resp.Diagnostics.AddError("Failed to issue client certificate", sentence(err))
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
}

// fill sets the computed attributes and issues new credentials.
func (m *secretsModel) fill(s *talos.Secrets) error {
	m.ID = types.StringValue("machine_secrets")
	m.MachineSecrets = machineSecretsValue(s.MachineSecrets())
	return m.fillCredentials(s)
}

func (m *secretsModel) fillCredentials(s *talos.Secrets) error {
	ca, cert, key, err := s.ClientCredentials(constants.TalosAPIDefaultCertificateValidityDuration)
	if err != nil {
		return err
	}
	m.ClientConfiguration = types.ObjectValueMust(clientConfigurationTypes, map[string]attr.Value{
		"ca_certificate": encodeBase64(ca), "client_certificate": encodeBase64(cert), "client_key": encodeBase64(key),
	})
	return nil
}

func (r *secretsResource) Read(context.Context, resource.ReadRequest, *resource.ReadResponse) {}

// Update preserves the secrets, and renews the client certificate if the plan calls for it.
func (r *secretsResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var plan, state secretsModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	resp.Diagnostics.Append(req.State.Get(ctx, &state)...)
	if resp.Diagnostics.HasError() {
		return
	}
	plan.ID = state.ID
	plan.MachineSecrets = state.MachineSecrets
	if plan.ClientConfiguration.IsUnknown() {
		s, ok := readMachineSecrets(state.MachineSecrets, &resp.Diagnostics)
		if !ok {
			return
		}
		if err := plan.fillCredentials(s.WithClock(r.now)); err != nil {
			resp.Diagnostics.AddError("Failed to renew client certificate", sentence(err))
			return
		}
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
}

// Delete does nothing: the secrets exist only in the state.
func (r *secretsResource) Delete(context.Context, resource.DeleteRequest, *resource.DeleteResponse) {}

// ImportState treats the ID as the path of a file written by "talosctl gen secrets".
func (r *secretsResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	const summary = "Failed to import secrets"
	text, err := os.ReadFile(req.ID)
	if err != nil {
		resp.Diagnostics.AddError(summary, fmt.Sprintf("The ID must be the path of a file written by `talosctl gen secrets`: %v.", err))
		return
	}
	bundle := &secrets.Bundle{}
	if err := yaml.Unmarshal(text, bundle); err != nil {
		resp.Diagnostics.AddError(summary, fmt.Sprintf("%s is not in the format of `talosctl gen secrets`.", req.ID))
		return
	}
	s, err := talos.FromBundle(bundle)
	if err != nil {
		resp.Diagnostics.AddError(summary, sentence(err))
		return
	}
	// The file names no Talos version, so choose one with the same encryption: 1.3 replaced AES-CBC
	// with secretbox.
	model := secretsModel{TalosVersion: types.StringValue("v1.3")}
	if bundle.Secrets.AESCBCEncryptionSecret != "" {
		model.TalosVersion = types.StringValue("v1.2")
	}
	if err := model.fill(s.WithClock(r.now)); err != nil {
		resp.Diagnostics.AddError(summary, sentence(err))
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &model)...)
}

// talosVersionValidator validates talos_version.
type talosVersionValidator struct{}

func (talosVersionValidator) Description(context.Context) string {
	return "a supported Talos version, such as v1.12 or 1.12.6"
}

func (v talosVersionValidator) MarkdownDescription(ctx context.Context) string {
	return v.Description(ctx)
}

func (talosVersionValidator) ValidateString(_ context.Context, req validator.StringRequest, resp *validator.StringResponse) {
	if !known(req.ConfigValue) {
		return
	}
	err := talos.CheckContract(req.ConfigValue.ValueString())
	if req.ConfigValue.ValueString() == "" {
		err = errors.New("talos_version is empty: omit it or specify a version such as v1.12")
	}
	if err != nil {
		resp.Diagnostics.AddAttributeError(req.Path, "Invalid Talos version", sentence(err))
	}
}
