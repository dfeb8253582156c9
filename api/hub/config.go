package hub

import (
	"crypto/sha256"
	"fmt"
	"time"
)

// MaxConfigSize is the maximum size of a config version's content, in bytes.
const MaxConfigSize = 1 << 20

// Digest returns the digest of a config version's content, as "sha256:HEX".
func Digest(content string) string { return fmt.Sprintf("sha256:%x", sha256.Sum256([]byte(content))) }

// Engine identifies the runtime that a config version is written for.
type Engine string

// Values of [Engine].
const (
	EngineBenthos Engine = "benthos"
	EngineProcess Engine = "process"
	EngineNode    Engine = "node" // the node's own configuration
)

// ConfigVersion is an immutable configuration for an engine.
type ConfigVersion struct {
	ConfigVersion string    `json:"config_version" doc:"Server-assigned name, such as cfg-17."`
	Engine        Engine    `json:"engine" enum:"benthos,process,node" doc:"The runtime that the content is written for."`
	Digest        string    `json:"digest" doc:"Digest of the content, as sha256:HEX."`
	Size          int       `json:"size" doc:"Size of the content in bytes."`
	Description   string    `json:"description,omitempty" doc:"Free-form description."`
	Content       string    `json:"content,omitempty" doc:"The configuration. Omitted in lists."`
	Principal     string    `json:"principal" doc:"The user who published it."`
	CreatedAt     time.Time `json:"created_at" doc:"When it was published."`
}

// ConfigContent is a request to publish or validate a configuration.
type ConfigContent struct {
	Engine      Engine `json:"engine" enum:"benthos,process,node" doc:"The runtime that the content is written for."`
	Content     string `json:"content" doc:"The configuration, at most 1 MiB."`
	Description string `json:"description,omitempty" doc:"Free-form description, at most 1024 bytes."`
}

// ConfigPublished is the response to publishing a configuration.
type ConfigPublished struct {
	ConfigVersion string `json:"config_version" doc:"Server-assigned name, such as cfg-17."`
	Digest        string `json:"digest" doc:"Digest of the content, as sha256:HEX."`
	Engine        Engine `json:"engine" doc:"The runtime that the content is written for."`
}

// ConfigValidation is the response to validating a configuration.
type ConfigValidation struct {
	Valid bool   `json:"valid" doc:"Whether the content has no errors."`
	Lints []Lint `json:"lints" doc:"The errors, in source order."`
}

// Lint is an error in a configuration.
type Lint struct {
	Line    int    `json:"line" doc:"Line number starting at 1, or 0 if unknown."`
	Column  int    `json:"column" doc:"Column number starting at 1, or 0 if unknown."`
	Message string `json:"message" doc:"Description of the error."`
}

// ConfigReference is a request to apply a config version.
type ConfigReference struct {
	ConfigVersion string `json:"config_version" doc:"The config version to apply."`
}
