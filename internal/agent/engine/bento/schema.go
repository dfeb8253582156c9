package bento

import (
	"cmp"
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/warpstreamlabs/bento/public/service"

	hubv1 "freehold.dev/freehold/api/hub"
)

// field is the part of Bento's description of a config field that we use.
type field struct {
	Name string `json:"name"`
	// Type is string, int, float, bool, object, unknown or a type of component.
	Type string `json:"type"`
	// Kind is scalar, array, 2darray or map.
	Kind         string  `json:"kind"`
	Interpolated bool    `json:"interpolated"`
	Bloblang     bool    `json:"bloblang"`
	Optional     bool    `json:"is_optional"`
	Secret       bool    `json:"is_secret"`
	Default      any     `json:"default"`
	Examples     []any   `json:"examples"`
	Children     []field `json:"children"`
}

func (f *field) child(name string) *field {
	if i := slices.IndexFunc(f.Children, func(c field) bool { return c.Name == name }); i >= 0 {
		return &f.Children[i]
	}
	return nil
}

// element returns the description of the elements of a list or map.
func (f *field) element() *field {
	e := *f
	e.Kind = "scalar"
	if f.Kind == "2darray" {
		e.Kind = "array"
	}
	return &e
}

type componentSpec struct {
	Summary string `json:"summary"`
	Status  string `json:"status"`
	Config  field  `json:"config"`
}

// catalog holds the components by type and name. A lint decodes only the few specs that it needs.
var catalog = sync.OnceValue(func() map[string]map[string]func() *componentSpec {
	env := schemaEnvironment()
	all := map[string]map[string]func() *componentSpec{}
	for kind, walk := range map[string]func(func(string, *service.ConfigView)){
		"input": env.WalkInputs, "buffer": env.WalkBuffers, "processor": env.WalkProcessors, "output": env.WalkOutputs,
		"cache": env.WalkCaches, "rate_limit": env.WalkRateLimits, "scanner": env.WalkScanners,
	} {
		all[kind] = map[string]func() *componentSpec{}
		walk(func(name string, view *service.ConfigView) {
			all[kind][name] = sync.OnceValue(func() *componentSpec { return mustDecode[componentSpec](view.FormatJSON()) })
		})
	}
	return all
})

// rootField describes the top level of a config.
var rootField = sync.OnceValue(func() *field {
	schema := mustDecode[struct {
		Config []field `json:"config"`
	}](configSchema(service.NewEmptyEnvironment()).MarshalJSONV0())
	return &field{Type: "object", Children: schema.Config}
})

// mustDecode decodes a schema that is compiled in. Tests decode all of them.
func mustDecode[T any](data []byte, err error) *T {
	v := new(T)
	if err == nil {
		err = json.Unmarshal(data, v)
	}
	if err != nil {
		panic("decode Bento's schema: " + err.Error())
	}
	return v
}

// Components returns the components that pipelines can use, sorted by type and name.
func Components() []hubv1.PipelineComponent {
	var list []hubv1.PipelineComponent
	for kind, specs := range catalog() {
		for name, spec := range specs {
			list = append(list, hubv1.PipelineComponent{Type: kind, Name: name, Status: spec().Status, Summary: firstSentence(spec().Summary)})
		}
	}
	slices.SortFunc(list, func(a, b hubv1.PipelineComponent) int {
		return cmp.Or(cmp.Compare(a.Type, b.Type), cmp.Compare(a.Name, b.Name))
	})
	return list
}

var (
	markdownLink = regexp.MustCompile(`\[([^]]*)\](\([^)]*\)|\[[^]]*\])`)
	sentence     = regexp.MustCompile(`^(.*?\.) [A-Z].*`)
)

// firstSentence shortens Markdown to a line of plain text.
func firstSentence(markdown string) string {
	oneLine := strings.Join(strings.Fields(markdown), " ")
	withoutLinks := markdownLink.ReplaceAllString(oneLine, "$1")
	first := sentence.ReplaceAllString(withoutLinks, "$1")
	return strings.ReplaceAll(first, "`", "")
}
