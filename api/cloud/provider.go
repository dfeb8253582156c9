package cloud

import (
	"encoding/json"

	"freehold.dev/freehold/api/meta"
)

// Provider is a compiled-in provider module.
type Provider = meta.Resource[ProviderSpec, ProviderStatus]

// ProviderSpec identifies a provider module.
type ProviderSpec struct {
	Type string `json:"type" doc:"The name of the module, as used in a node group's providerClass."`
}

// ProviderStatus describes the capabilities of a provider module.
type ProviderStatus struct {
	meta.Readiness
	Mappings     []Mapping       `json:"mappings" doc:"The OpenTofu resource types that the module projects to API kinds."`
	ConfigSchema json.RawMessage `json:"configSchema,omitempty" doc:"The JSON Schema of a node group's providerConfig."`
	Experimental bool            `json:"experimental,omitempty" doc:"Whether the module is untested against the real cloud."`
}

// Mapping maps an OpenTofu resource type to an API kind.
type Mapping struct {
	TFType   string `json:"tfType" doc:"The OpenTofu resource type."`
	Resource string `json:"resource" doc:"The API kind that resources of this type map to."`
}
