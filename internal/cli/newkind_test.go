package cli

import (
	"strings"
	"testing"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server/servertest"
)

type WidgetSpec struct {
	Size int `json:"size" doc:"The size in inches."`
}

type WidgetStatus struct{ meta.Readiness }

// The CLI knows neither the kind nor its parent; it learns both from discovery.
func TestNewKindNeedsNoCLIChange(t *testing.T) {
	boxes := &resource.Info{Kind: "Box", Singular: "box", Plural: "boxes", Storage: store.Kind{Name: "box"}}
	serverConfig := servertest.Config(t)
	serverConfig.Hooks.Resources = resource.Registry{
		&resource.Definition[WidgetSpec, WidgetStatus]{Info: boxes},
		&resource.Definition[WidgetSpec, WidgetStatus]{
			Info: &resource.Info{
				Kind: "Widget", Singular: "widget", Plural: "widgets", ShortNames: []string{"wg"}, Storage: store.Kind{Name: "widget"},
				Parent: boxes, ParentLabel: "example.com/box", Columns: []meta.Column{{Name: "SIZE", JSONPath: "{.spec.size}"}},
			},
			Derive: func(w *meta.Resource[WidgetSpec, WidgetStatus]) { w.Status.Readiness = resource.Ready(w.Metadata) },
		},
	}
	s := newShellOn(t, servertest.Start(t, serverConfig))
	s.env["EDITOR"] = "sed -i 's/size: 4/size: 5/'"
	s.stdin = "kind: Widget\nbox: a\nmetadata: {name: w}\nspec: {size: 12345678}\n---\nkind: Box\nmetadata: {name: a}\nspec: {size: 1}\n"
	for _, step := range [][2]string{
		{"api-resources", "widgets wg Widget Box"},
		{"explain widget.spec", "The size in inches."},
		{"apply -f -", "box/a created widget/w created"},
		{"apply -f -", "box/a unchanged widget/w unchanged"},
		{"get wg", "BOX NAME SIZE AGE a w 12345678"},
		{"describe box a", "Widgets: NAME SIZE AGE w"},
		{`patch wg a/w -p {"spec":{"size":4}}`, "widget/a/w patched"},
		{"edit wg a/w", "widget/a/w edited"},
		{"diff -f -", "- size: 5 + size: 12345678"},
		{"label wg a/w color=red", "labeled"},
		{"get wg a/ -l color=red -o name", "widget/a/w"},
		{"wait widget/a/w", "condition met"},
		{"__complete get wg a", "a/w"},
		{"status", "boxes 0/1"},
		{"delete -f -", "box/a deleted"},
	} {
		has(t, strings.Join(strings.Fields(s.ok(strings.Fields(step[0])...)), " "), step[1])
	}
}
