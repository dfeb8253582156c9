package hub

import (
	"crypto/sha256"
	"fmt"
	"strings"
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

// EngineBento is accepted in requests as another name for [EngineBenthos].
const EngineBento Engine = "bento"

// Canonical returns the name under which the server stores and reports e.
func (e Engine) Canonical() Engine {
	if e == EngineBento {
		return EngineBenthos
	}
	return e
}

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
	Engine      Engine `json:"engine" enum:"benthos,bento,process,node" doc:"The runtime that the content is written for. bento is another name for benthos."`
	Content     string `json:"content" doc:"The configuration, at most 1 MiB. A pipeline may be followed by its resource files, as further YAML documents."`
	Description string `json:"description,omitempty" doc:"Free-form description, at most 1024 bytes."`
}

// ConfigPublished is the response to publishing a configuration.
type ConfigPublished struct {
	ConfigVersion string `json:"config_version" doc:"Server-assigned name, such as cfg-17."`
	Digest        string `json:"digest" doc:"Digest of the content, as sha256:HEX."`
	Engine        Engine `json:"engine" enum:"benthos,process,node" doc:"The runtime that the content is written for."`
	Warnings      []Lint `json:"warnings,omitempty" doc:"Settings that are ignored or risky, in source order."`
}

// ConfigValidation is the response to validating a configuration.
type ConfigValidation struct {
	Valid    bool   `json:"valid" doc:"Whether the content has no errors."`
	Lints    []Lint `json:"lints" doc:"The errors, in source order."`
	Warnings []Lint `json:"warnings,omitempty" doc:"Settings that are ignored or risky, in source order."`
}

// Lint is an error or a warning in a configuration.
type Lint struct {
	Line    int    `json:"line" doc:"Line number starting at 1, or 0 if unknown."`
	Column  int    `json:"column" doc:"Column number starting at 1, or 0 if unknown."`
	Field   string `json:"field,omitempty" doc:"Path of the field that contains the position, such as pipeline.processors.0, if it is known."`
	Message string `json:"message" doc:"Description of the problem."`
	Warning bool   `json:"warning,omitempty" doc:"Whether the configuration is valid despite the problem."`
}

// MessageWithField returns the message, followed by the field if that is known.
func (l Lint) MessageWithField() string {
	if l.Field == "" {
		return l.Message
	}
	return strings.TrimSpace(l.Message) + " (in " + l.Field + ")"
}

// SplitLints separates errors from warnings.
func SplitLints(lints []Lint) (errs, warnings []Lint) {
	for _, l := range lints {
		if l.Warning {
			warnings = append(warnings, l)
		} else {
			errs = append(errs, l)
		}
	}
	return errs, warnings
}

// PipelineComponent is a component that pipelines can use.
type PipelineComponent struct {
	Type    string `json:"type" enum:"buffer,cache,input,output,processor,rate_limit,scanner" doc:"Where in a pipeline it can appear."`
	Name    string `json:"name" doc:"The key that selects it in a configuration, such as kafka_franz."`
	Status  string `json:"status" doc:"Its maturity in Bento: stable, beta, experimental or deprecated."`
	Summary string `json:"summary" doc:"What it does."`
}

// ConfigReference is a request to apply a config version.
type ConfigReference struct {
	ConfigVersion string `json:"config_version" doc:"The config version to apply."`
}
