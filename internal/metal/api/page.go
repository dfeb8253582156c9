package api

import (
	"bytes"
	_ "embed" // the page's template
	"fmt"
	"html/template"
	"maps"
	"slices"

	"github.com/danielgtaylor/huma/v2"
)

//go:embed page.html
var pageText string

// renderPage renders doc as a self-contained HTML page.
func renderPage(doc *huma.OpenAPI) ([]byte, error) {
	byTag := map[string][]*huma.Operation{}
	for _, path := range slices.Sorted(maps.Keys(doc.Paths)) {
		item := doc.Paths[path]
		for _, op := range []*huma.Operation{item.Get, item.Put, item.Patch, item.Post, item.Delete} {
			if op != nil {
				byTag[op.Tags[0]] = append(byTag[op.Tags[0]], op)
			}
		}
	}
	fields := func(content map[string]*huma.MediaType) []fieldRow {
		if media := content["application/json"]; media != nil && media.Schema != nil {
			return fieldRows(doc.Components.Schemas, media.Schema, 0)
		}
		return nil
	}
	page, err := template.New("page").Funcs(template.FuncMap{"fields": fields}).Parse(pageText)
	if err != nil {
		return nil, fmt.Errorf("parse the documentation template: %w", err)
	}
	var out bytes.Buffer
	err = page.Execute(&out, map[string]any{"Info": doc.Info, "Groups": byTag})
	return out.Bytes(), err
}

// fieldRow is one field in the table that describes a request or response body.
type fieldRow struct {
	Name     string
	Depth    int
	Required bool
	Schema   *huma.Schema
}

// maxSchemaDepth guards against recursive schemas.
const maxSchemaDepth = 8

// fieldRows lists the fields of s, depth first.
func fieldRows(registry huma.Registry, s *huma.Schema, depth int) (rows []fieldRow) {
	switch {
	case depth > maxSchemaDepth:
		return nil
	case s.Ref != "":
		return fieldRows(registry, registry.SchemaFromRef(s.Ref), depth)
	case s.Items != nil:
		return fieldRows(registry, s.Items, depth)
	}
	for _, name := range slices.Sorted(maps.Keys(s.Properties)) {
		field := s.Properties[name]
		rows = append(rows, fieldRow{name, depth, slices.Contains(s.Required, name), field})
		rows = append(rows, fieldRows(registry, field, depth+1)...)
	}
	return rows
}
