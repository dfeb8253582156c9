package talos

import (
	"encoding/base64"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	datasource "github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	resource "github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

const (
	endpointDescription = "Address to connect to, if different from node: another address of the machine, or a cluster member that forwards to it"
	caDescription       = "CA certificate of the Talos API, as base64-encoded PEM"
	certDescription     = "Client certificate, as base64-encoded PEM"
	keyDescription      = "Client key, as base64-encoded PEM"
)

var clientConfigurationTypes = map[string]attr.Type{
	"ca_certificate":     types.StringType,
	"client_certificate": types.StringType,
	"client_key":         types.StringType,
}

func clientConfigurationArgument() resource.SingleNestedAttribute {
	return resource.SingleNestedAttribute{
		Required:    true,
		Description: "Talos API credentials from talos_machine_secrets",
		Attributes: map[string]resource.Attribute{
			"ca_certificate":     resource.StringAttribute{Required: true, Description: caDescription},
			"client_certificate": resource.StringAttribute{Required: true, Description: certDescription},
			"client_key":         resource.StringAttribute{Required: true, Sensitive: true, Description: keyDescription},
		},
	}
}

func clientConfigurationDataArgument() datasource.SingleNestedAttribute {
	return datasource.SingleNestedAttribute{
		Required:    true,
		Description: "Talos API credentials from talos_machine_secrets",
		Attributes: map[string]datasource.Attribute{
			"ca_certificate":     datasource.StringAttribute{Required: true, Description: caDescription},
			"client_certificate": datasource.StringAttribute{Required: true, Description: certDescription},
			"client_key":         datasource.StringAttribute{Required: true, Sensitive: true, Description: keyDescription},
		},
	}
}

// readCredentials decodes client_configuration. Its diagnostics never include the values.
func readCredentials(object types.Object, diags *diag.Diagnostics) (c machineapi.Credentials, ok bool) {
	at := path.Root("client_configuration")
	if object.IsNull() || object.IsUnknown() {
		diags.AddAttributeError(at, "Missing client configuration",
			"Set client_configuration to talos_machine_secrets.<name>.client_configuration.")
		return machineapi.Credentials{}, false
	}
	decode := func(name string) []byte {
		text, _ := object.Attributes()[name].(types.String)
		pem, err := base64.StdEncoding.DecodeString(text.ValueString())
		if err != nil || len(pem) == 0 {
			diags.AddAttributeError(at.AtName(name), "Invalid client configuration", name+" must be base64-encoded PEM.")
		}
		return pem
	}
	c = machineapi.Credentials{CA: decode("ca_certificate"), Certificate: decode("client_certificate"), Key: decode("client_key")}
	return c, !diags.HasError()
}

func encodeBase64(b []byte) types.String {
	return types.StringValue(base64.StdEncoding.EncodeToString(b))
}

// stringList returns the non-null elements of list. known is false if any is unknown.
func stringList(list types.List) (values []string, known bool) {
	if list.IsUnknown() {
		return nil, false
	}
	for _, element := range list.Elements() {
		s, ok := element.(types.String)
		if !ok || s.IsUnknown() {
			return nil, false
		}
		if !s.IsNull() {
			values = append(values, s.ValueString())
		}
	}
	return values, true
}
