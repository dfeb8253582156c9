package talos

import (
	"encoding/base64"
	"encoding/json"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	datasource "github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/objectplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"freehold.dev/freehold/internal/cloud/talos"
)

// leaf describes a string attribute of machine_secrets.
type leaf struct {
	description      string
	secret, optional bool
}

// machineSecretsShape defines machine_secrets for both the resource and the data source. Each value
// is a leaf or a nested map. It mirrors the JSON form of [talos.MachineSecrets].
var machineSecretsShape = map[string]any{
	"cluster": map[string]any{
		"id":     leaf{description: "The cluster's id"},
		"secret": leaf{description: "The cluster's shared secret", secret: true},
	},
	"secrets": map[string]any{
		"bootstrap_token": leaf{description: "The token that kubelets join with", secret: true},
		"secretbox_encryption_secret": leaf{
			description: "The key that Kubernetes secrets are encrypted with in etcd (Talos 1.3 and later)",
			secret:      true,
		},
		"aescbc_encryption_secret": leaf{
			description: "The key that Kubernetes secrets are encrypted with in etcd (before Talos 1.3)",
			secret:      true, optional: true,
		},
	},
	"trustdinfo": map[string]any{
		"token": leaf{description: "The token that workers get their certificates with", secret: true},
	},
	"certs": map[string]any{
		"etcd":           certShape("etcd"),
		"k8s":            certShape("Kubernetes"),
		"k8s_aggregator": certShape("the Kubernetes aggregation layer"),
		"k8s_serviceaccount": map[string]any{
			"key": leaf{description: "Service account signing key, as base64-encoded PEM", secret: true},
		},
		"os": certShape("the Talos API"),
	},
}

func certShape(what string) map[string]any {
	return map[string]any{
		"cert": leaf{description: "CA certificate of " + what + ", as base64-encoded PEM"},
		"key":  leaf{description: "CA key of " + what + ", as base64-encoded PEM", secret: true},
	}
}

func machineSecretsAttribute() schema.Attribute {
	a := resultAttribute(machineSecretsShape).(schema.SingleNestedAttribute)
	a.Description = "The cluster's root secrets"
	a.PlanModifiers = []planmodifier.Object{objectplanmodifier.UseStateForUnknown()}
	return a
}

func resultAttribute(shape any) schema.Attribute {
	if l, ok := shape.(leaf); ok {
		return schema.StringAttribute{Computed: true, Sensitive: l.secret, Description: l.description}
	}
	attributes := map[string]schema.Attribute{}
	for name, part := range shape.(map[string]any) {
		attributes[name] = resultAttribute(part)
	}
	return schema.SingleNestedAttribute{Computed: true, Attributes: attributes}
}

func machineSecretsArgument() datasource.Attribute {
	a := argumentAttribute(machineSecretsShape).(datasource.SingleNestedAttribute)
	a.Description = "The cluster's root secrets from talos_machine_secrets"
	return a
}

func argumentAttribute(shape any) datasource.Attribute {
	if l, ok := shape.(leaf); ok {
		return datasource.StringAttribute{Required: !l.optional, Optional: l.optional, Sensitive: l.secret, Description: l.description}
	}
	attributes := map[string]datasource.Attribute{}
	for name, part := range shape.(map[string]any) {
		attributes[name] = argumentAttribute(part)
	}
	return datasource.SingleNestedAttribute{Required: true, Attributes: attributes}
}

// readMachineSecrets decodes machine_secrets. Its diagnostics never include the values.
func readMachineSecrets(object types.Object, diags *diag.Diagnostics) (*talos.Secrets, bool) {
	invalid := func(detail string) {
		diags.AddAttributeError(path.Root("machine_secrets"), "Invalid machine secrets", detail)
	}
	var toJSON func(name string, v attr.Value) any
	toJSON = func(name string, v attr.Value) any {
		if object, ok := v.(types.Object); ok {
			out := map[string]any{}
			for key, child := range object.Attributes() {
				out[key] = toJSON(name+"."+key, child)
			}
			return out
		}
		text := v.(types.String).ValueString()
		if _, err := base64.StdEncoding.DecodeString(text); err != nil && strings.HasPrefix(name, "machine_secrets.certs.") {
			invalid(name + " must be base64-encoded PEM.")
		}
		return text
	}
	raw, _ := json.Marshal(toJSON("machine_secrets", object)) // Maps of strings always marshal.
	if diags.HasError() {
		return nil, false
	}
	s, err := talos.SecretsFromState(raw)
	if err != nil {
		invalid(sentence(err))
	}
	return s, err == nil
}

// machineSecretsValue encodes machine_secrets.
func machineSecretsValue(m talos.MachineSecrets) types.Object {
	// A round trip of strings and bytes cannot fail.
	raw, _ := json.Marshal(m)
	var values map[string]any
	_ = json.Unmarshal(raw, &values)
	return shapedValue(machineSecretsShape, values).(types.Object)
}

// shapedValue converts a decoded JSON value to an attribute of the given shape.
func shapedValue(shape, value any) attr.Value {
	if l, ok := shape.(leaf); ok {
		text, _ := value.(string)
		if l.optional && text == "" {
			return types.StringNull()
		}
		return types.StringValue(text)
	}
	attributes := map[string]attr.Value{}
	for name, child := range shape.(map[string]any) {
		attributes[name] = shapedValue(child, value.(map[string]any)[name])
	}
	objectType := resultAttribute(shape).GetType().(types.ObjectType)
	return types.ObjectValueMust(objectType.AttrTypes, attributes)
}
