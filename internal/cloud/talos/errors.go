package talos

import (
	"errors"
	"sort"
	"strings"

	"go.yaml.in/yaml/v4"
)

const (
	unknownKeys = "unknown keys found during decoding:\n"
	maxPaths    = 8
)

// sanitizeError flattens a machinery error into one line. It lists unknown keys by path and drops
// their values, which may be secret.
func sanitizeError(err error) error {
	if err == nil {
		return nil
	}
	text := err.Error()
	var multi interface {
		error
		WrappedErrors() []error
	}
	if errors.As(err, &multi) && len(multi.WrappedErrors()) > 0 {
		lines := make([]string, 0, len(multi.WrappedErrors()))
		for _, e := range multi.WrappedErrors() {
			if line := sanitizeError(e); line != nil {
				lines = append(lines, line.Error())
			}
		}
		text = strings.Replace(text, multi.Error(), strings.Join(lines, "; "), 1)
	}
	if before, after, found := strings.Cut(text, unknownKeys); found {
		return errors.New(before + "unknown keys: " + strings.Join(leafPaths(after), ", "))
	}
	return errors.New(strings.Join(strings.Fields(text), " "))
}

// leafPaths lists the paths of a YAML mapping's leaves ("machine.install.foo").
func leafPaths(text string) []string {
	var root any
	if err := yaml.Unmarshal([]byte(text), &root); err != nil {
		return []string{"(see the patch)"}
	}
	var paths []string
	var walk func(prefix string, v any)
	walk = func(prefix string, v any) {
		m, ok := v.(map[string]any)
		if !ok || len(m) == 0 {
			paths = append(paths, prefix)
			return
		}
		for k, child := range m {
			walk(strings.TrimPrefix(prefix+"."+k, "."), child)
		}
	}
	walk("", root)
	sort.Strings(paths)
	if len(paths) > maxPaths {
		paths = append(paths[:maxPaths], "…")
	}
	return paths
}
