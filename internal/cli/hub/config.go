package hub

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/spf13/cobra"
	"k8s.io/apimachinery/pkg/util/sets"
	"sigs.k8s.io/yaml"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

// configSpec is the configuration in the spec of a stream or node. In normalized form, the content
// is inline and ConfigVersion is empty, so that manifests are portable between servers.
type configSpec struct {
	Engine        hubv1.Engine `json:"engine,omitempty" enum:"benthos,bento,process,node" doc:"The engine that runs the configuration. Detected by default."`
	Config        configText   `json:"config,omitempty" doc:"The configuration, as a string or a YAML mapping. If omitted, the current one is kept."`
	ConfigVersion string       `json:"configVersion,omitempty" doc:"In a patch or an edit, a published config version to use. It overrides config and engine."`
}

// configText decodes from a string, or from a mapping, which it formats as YAML.
type configText string

func (t *configText) UnmarshalJSON(data []byte) error {
	if !bytes.HasPrefix(data, []byte("{")) {
		return json.Unmarshal(data, (*string)(t))
	}
	text, err := yaml.JSONToYAML(data)
	*t = configText(text)
	return err
}

// encodeConfig converts a spec.config that is a mapping to text, and detects its engine.
func encodeConfig(raw json.RawMessage) json.RawMessage {
	var spec map[string]json.RawMessage
	var inline configSpec
	err := errors.Join(json.Unmarshal(raw, &spec), json.Unmarshal(raw, &inline))
	if err != nil || inline.Config == "" {
		return raw // the server reports malformed fields
	}
	spec["config"], _ = json.Marshal(inline.Config)
	spec["engine"], _ = json.Marshal(cmp.Or(inline.Engine, detectEngine(string(inline.Config))))
	raw, _ = json.Marshal(spec)
	return raw
}

// These are the rules of nodes and streams that concern the CLI.
var (
	nodeManifests   = meta.ManifestRules{Exported: true, FileFields: []string{"config"}}
	streamManifests = meta.ManifestRules{Exported: true, Reproducible: true, FileFields: []string{"config"}}
)

// decodeSpec decodes the spec of o, rejecting unknown fields.
func decodeSpec[S any](o *meta.Object) (spec S, err error) {
	if err := resource.DecodeStrict(o.Spec, &spec); err != nil {
		return spec, fmt.Errorf("spec: %w", err)
	}
	return spec, nil
}

// decodeSpecs decodes the specs of desired and live.
func decodeSpecs[S any](desired, live *meta.Object) (spec, current S, err error) {
	spec, err = decodeSpec[S](desired)
	if err != nil {
		return spec, current, err
	}
	err = json.Unmarshal(live.Spec, &current)
	return spec, current, err
}

// configCache holds config versions, which are immutable, by name.
type configCache map[string]configSpec

func (c configCache) get(ctx context.Context, h client.Hub, version string) (configSpec, error) {
	if _, ok := c[version]; !ok && version != "" {
		v, err := h.Config(ctx, version)
		if err != nil {
			return configSpec{}, err
		}
		c[version] = configSpec{Engine: v.Engine, Config: configText(v.Content)}
	}
	return c[version], nil
}

func (s *configSpec) normalize(ctx context.Context, h client.Hub, current configSpec) (err error) {
	switch {
	case s.ConfigVersion != "":
		*s, err = configCache{}.get(ctx, h, s.ConfigVersion)
	case s.Config == "":
		*s = current
	case s.Engine == "":
		s.Engine = detectEngine(string(s.Config))
		if s.Engine == "" {
			err = errors.New("cannot detect the engine of spec.config; set spec.engine")
		}
	}
	s.Engine = s.Engine.Canonical()
	return err
}

// publish stores the configuration and returns its version, or "" if it is empty. A dry run only
// validates it. source names the configuration in errors and in the warnings that env prints.
func (s *configSpec) publish(ctx context.Context, env *cmdutil.Env, h client.Hub, source sources, description string, dryRun bool) (string, error) {
	if s.Config == "" {
		return "", nil
	}
	content := hubv1.ConfigContent{Engine: s.Engine, Content: string(s.Config), Description: description}
	if dryRun {
		result, err := h.ValidateConfig(ctx, content)
		if err != nil {
			return "", err
		}
		printWarnings(env, source, result.Warnings)
		return "", lintError(source, result.Lints)
	}
	published, err := h.PublishConfig(ctx, content, client.MutationOptions{})
	if err != nil {
		return "", cmp.Or(lintError(source, client.Lints(err)), err)
	}
	printWarnings(env, source, published.Warnings)
	return published.ConfigVersion, nil
}

// lintError lists lints as file:line:column: message. It returns nil if there are none.
func lintError(source sources, lints []hubv1.Lint) error {
	if len(lints) == 0 {
		return nil
	}
	var lines []string
	files := sets.New[string]()
	for _, l := range lints {
		name, _ := source.locate(l.Line)
		files.Insert(name)
		lines = append(lines, source.format(l))
	}
	verb := "has"
	if len(files) > 1 {
		verb = "have"
	}
	return fmt.Errorf("%s %s %s\n%s", strings.Join(sets.List(files), ", "), verb, ui.Count(len(lints), "error"), strings.Join(lines, "\n"))
}

func printWarnings(env *cmdutil.Env, source sources, warnings []hubv1.Lint) {
	for _, w := range warnings {
		env.Notef("Warning: %s\n", source.format(w))
	}
}

var topLevelKey = regexp.MustCompile(`(?m)^"?([a-z_]+)"?\s*:`)

// detectEngine infers the engine from the top-level keys, or returns "". It tolerates invalid YAML,
// so that the server can report the syntax error.
func detectEngine(content string) hubv1.Engine {
	var top map[string]any
	_ = yaml.Unmarshal([]byte(content), &top)
	keys := sets.KeySet(top)
	for _, match := range topLevelKey.FindAllStringSubmatch(content, -1) {
		keys.Insert(match[1])
	}
	switch {
	case keys.HasAny("input", "output", "pipeline"):
		return hubv1.EngineBenthos
	case keys.Has("command"):
		return hubv1.EngineProcess
	case keys.HasAny("labels", "limits", "secrets", "variables", "variables_from_environment", "log_level"):
		return hubv1.EngineNode
	}
	return ""
}

// configFlags select a configuration file or a published version.
type configFlags struct {
	file, engine, description, version string
	resources                          []string
}

// add defines the flags for a file. It omits --engine and --resources if f.engine is preset.
func (f *configFlags) add(cmd *cobra.Command) {
	cmd.Flags().StringVarP(&f.file, "filename", "f", "", "configuration file, or - for standard input")
	cmd.Flags().StringVar(&f.description, "description", "", "description of the config version")
	if f.engine == "" {
		cmd.Flags().StringVar(&f.engine, "engine", "", "benthos (or bento), process or node; default: detected from the content")
		cmd.Flags().StringSliceVarP(&f.resources, "resources", "r", nil, "resource file of the pipeline, or a quoted glob; can be repeated")
		cmdutil.CompleteFlag(cmd, "engine", "benthos", "process", "node")
	}
}

// configSourceFlags defines -f and --config-version. The returned function publishes the file, if
// one was given, and returns the version.
func (a *app) configSourceFlags(cmd *cobra.Command, engine hubv1.Engine) func(context.Context, client.Hub) (string, error) {
	f := &configFlags{engine: string(engine)}
	f.add(cmd)
	cmd.Flags().StringVar(&f.version, "config-version", "", "published config version to use instead of a file")
	_ = cmd.RegisterFlagCompletionFunc("config-version", a.CompleteNames("config-version", nil))
	return func(ctx context.Context, h client.Hub) (string, error) {
		if (f.file == "") == (f.version == "") {
			return "", cmdutil.Usagef("exactly one of -f and --config-version is required")
		}
		if f.file == "" && len(f.resources) > 0 {
			return "", cmdutil.Usagef("--resources requires -f: a config version already contains its resources")
		}
		if f.file == "" {
			return f.version, nil
		}
		version, summary, err := a.publishFile(ctx, h, f, false)
		a.Printf("%s", summary)
		return version, err
	}
}

// publishFile publishes or validates f.file. summary is a line for the user, empty after an error.
func (a *app) publishFile(ctx context.Context, h client.Hub, f *configFlags, dryRun bool) (version, summary string, err error) {
	name, data, err := a.ReadFile(f.file, hubv1.MaxConfigSize)
	if err != nil {
		return "", "", err
	}
	spec := configSpec{Engine: cmp.Or(hubv1.Engine(f.engine).Canonical(), detectEngine(string(data))), Config: configText(data)}
	switch {
	case len(bytes.TrimSpace(data)) == 0:
		return "", "", fmt.Errorf("%s is empty", name)
	case spec.Engine == "":
		return "", "", fmt.Errorf("cannot detect the engine of %s, which has no input, output or command; "+
			`use --engine or, if it is a manifest, "freehold apply"`, name)
	}
	from, err := spec.appendResources(a.Env, name, f.resources)
	if err != nil {
		return "", "", err
	}
	if version, err = spec.publish(ctx, a.Env, h, from, f.description, dryRun); err != nil {
		return "", "", err
	}
	if dryRun {
		return "", fmt.Sprintf("%s is valid (%s)\n", name, spec.Engine), nil
	}
	return version, fmt.Sprintf("config %s: %s, from %s\n", version, spec.Engine, name), nil
}
