package hub

import (
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// ConfigSpec describes an immutable config version. The content is stored in [ConfigBlob].
type ConfigSpec struct {
	Engine hubv1.Engine `json:"engine"`
	// Digest is the digest of the content, as "sha256:HEX".
	Digest      string `json:"digest"`
	Size        int    `json:"size"`
	Description string `json:"description,omitempty"`
	Principal   string `json:"principal"`
}

// LabelEngine holds the engine of a stored config version.
const LabelEngine = "engine"

// Config is a stored config version.
type Config = store.Resource[ConfigSpec, struct{}]

// Configs is the store type of config versions, which are named "cfg-N".
var Configs = store.Type[ConfigSpec, struct{}]{Kind: store.Kind{Name: "configversion", Version: 1}}

// ConfigBlob returns the name of the blob that holds the content with the given digest.
func ConfigBlob(digest string) string { return "hub/config/" + digest }

// Engines returns the engines that a config version can have.
func Engines() []hubv1.Engine {
	return []hubv1.Engine{hubv1.EngineBenthos, hubv1.EngineProcess, hubv1.EngineNode}
}

// Kinds returns the store kinds that the Hub uses.
func Kinds() []store.Kind {
	return []store.Kind{Nodes.Kind, Streams.Kind, Operations.Kind, Configs.Kind, NodeHoldings.Kind}
}
