package audit

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

const (
	// maxFields limits the fields listed for one change.
	maxFields = 50
	// maxPath and maxValue are in bytes.
	maxPath  = 200
	maxValue = 64
)

// Field is a changed field. From and To are set only for numbers, booleans and versions, because
// any other string may be a secret.
type Field struct {
	Path string `json:"path"`
	From any    `json:"from,omitempty"`
	To   any    `json:"to,omitempty"`
}

// differ collects the differences between two documents.
type differ struct {
	fields []Field
	// omitted counts the fields beyond maxFields.
	omitted int
}

func (d *differ) diffJSON(path string, from, to json.RawMessage) {
	if !bytes.Equal(from, to) {
		d.diffValues(path, parse(from), parse(to))
	}
}

func parse(data json.RawMessage) (v any) {
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	_ = decoder.Decode(&v) // the store accepts only valid JSON
	return v
}

func (d *differ) diffValues(path string, from, to any) {
	switch a := from.(type) {
	case map[string]any:
		if b, ok := to.(map[string]any); ok {
			d.diffObjects(path, a, b)
			return
		}
	case []any:
		if b, ok := to.([]any); ok && len(a) == len(b) {
			for i := range a {
				d.diffValues(fmt.Sprintf("%s[%d]", path, i), a[i], b[i])
			}
			return
		}
	}
	if !reflect.DeepEqual(from, to) {
		d.add(Field{Path: path, From: redact(path, from), To: redact(path, to)})
	}
}

func (d *differ) diffObjects(path string, from, to map[string]any) {
	for _, name := range unionKeys(from, to) {
		d.diffValues(path+"."+name, from[name], to[name])
	}
}

// unionKeys returns the keys of both maps, sorted.
func unionKeys[V any](a, b map[string]V) []string {
	all := slices.AppendSeq(slices.Collect(maps.Keys(a)), maps.Keys(b))
	slices.Sort(all)
	return slices.Compact(all)
}

// diffStrings compares labels or annotations.
func (d *differ) diffStrings(path string, from, to map[string]string) {
	for _, name := range unionKeys(from, to) {
		oldValue, existed := from[name]
		newValue, exists := to[name]
		if existed != exists || oldValue != newValue {
			d.add(Field{Path: path + "." + name})
		}
	}
}

func (d *differ) add(f Field) {
	if len(d.fields) == maxFields {
		d.omitted++
		return
	}
	f.Path = truncate(f.Path, maxPath)
	d.fields = append(d.fields, f)
}

// redact returns v if it is safe to record, and nil otherwise.
func redact(path string, v any) any {
	switch v := v.(type) {
	case bool, json.Number:
		return v
	case string:
		if strings.HasSuffix(path, "Version") || strings.HasSuffix(path, ".version") {
			return truncate(v, maxValue)
		}
	}
	return nil
}

func truncate(s string, limit int) string {
	if len(s) > limit {
		return strings.ToValidUTF8(s[:limit], "") + "…"
	}
	return s
}
