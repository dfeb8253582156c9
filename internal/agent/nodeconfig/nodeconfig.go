// Package nodeconfig parses the node configuration: a config version for the engine "node", applied
// under the reserved stream ID "__configuration__".
package nodeconfig

import (
	"fmt"
	"log/slog"
	"maps"
	"path"
	"slices"

	"k8s.io/apimachinery/pkg/api/validate/content"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/process"
	"freehold.dev/freehold/internal/agent/engine/strict"
)

// Config is the node configuration. All fields are optional.
type Config struct {
	// Labels are shown in the agent's status.
	Labels map[string]string `yaml:"labels"`
	// Limits cap each stream's resources, starting with its next run.
	Limits process.Limits `yaml:"limits"`
	// Secrets is where ${secret:name} is looked up.
	Secrets Secrets `yaml:"secrets"`
	// Variables are the values of ${NAME} in pipelines, and the environment of processes.
	Variables map[string]string `yaml:"variables"`
	// VariablesFromEnvironment lets pipelines use the agent's environment too. It defaults to true.
	VariablesFromEnvironment *bool `yaml:"variables_from_environment"`
	// LogLevel overrides the agent's log level.
	LogLevel LogLevel `yaml:"log_level"`
}

// Secrets configures the sources of secrets. Files take precedence over the environment.
type Secrets struct {
	// Dir contains one file per secret. It defaults to "secrets" in the data directory.
	Dir string `yaml:"directory"`
	// Environment enables FREEHOLD_SECRET_<NAME> variables. It defaults to true.
	Environment *bool `yaml:"environment"`
}

// LogLevel is "debug", "info", "warn" or "error".
type LogLevel string

var logLevels = []LogLevel{"debug", "info", "warn", "error"}

// Level returns the slog level and whether one is set.
func (l LogLevel) Level() (level slog.Level, given bool) {
	return level, l != "" && level.UnmarshalText([]byte(l)) == nil
}

// EngineLimits converts Limits for an engine.Spec.
func (c *Config) EngineLimits() engine.Limits { return c.Limits.Engine() }

// Parse decodes and validates a node configuration. It does no I/O.
func Parse(text string) (Config, []hubv1.Lint) {
	var c Config
	doc, lints := strict.Decode(text, &c)
	if len(lints) > 0 {
		return Config{}, lints
	}
	report := func(message string, at ...string) { lints = append(lints, doc.LintAt(message, at...)) }
	for _, name := range slices.Sorted(maps.Keys(c.Labels)) {
		for _, reason := range content.IsLabelKey(name) {
			report(fmt.Sprintf("invalid label key %q: %s", name, reason), "labels", name)
		}
		for _, reason := range content.IsLabelValue(c.Labels[name]) {
			report(fmt.Sprintf("invalid label value %q: %s", c.Labels[name], reason), "labels", name)
		}
	}
	c.lintVariables(report)
	if c.Secrets.Dir != "" && !path.IsAbs(c.Secrets.Dir) {
		report("secrets.directory must be an absolute path", "secrets", "directory")
	}
	if c.LogLevel != "" && !slices.Contains(logLevels, c.LogLevel) {
		report(fmt.Sprintf("log_level must be debug, info, warn or error, not %q", string(c.LogLevel)), "log_level")
	}
	return c, lints
}
