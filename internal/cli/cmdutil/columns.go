package cmdutil

import (
	"fmt"
	"os"
	"strings"

	"freehold.dev/freehold/internal/cli/ui"
)

// customColumns is a table whose columns the user has chosen.
type customColumns struct {
	headings []string
	paths    []*Path
	table    ui.Table
}

// parseColumns parses HEADING:PATH[,HEADING:PATH...].
func parseColumns(spec string) (*customColumns, error) {
	var headings, paths []string
	for column := range strings.SplitSeq(spec, ",") {
		heading, path, ok := strings.Cut(column, ":")
		if !ok {
			return nil, fmt.Errorf("column %q is not of the form HEADING:PATH, such as NAME:.metadata.name", column)
		}
		headings = append(headings, heading)
		paths = append(paths, path)
	}
	return newColumns(headings, paths)
}

// readColumns reads a file that has a line of headings and a line of paths.
func readColumns(file string) (*customColumns, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("read columns: %w", err)
	}
	first, second, _ := strings.Cut(strings.TrimSpace(string(data)), "\n")
	headings, paths := strings.Fields(first), strings.Fields(second)
	if len(paths) == 0 || len(paths) != len(headings) {
		return nil, fmt.Errorf("%s must have a line of headings, and a line with a field path for each", file)
	}
	return newColumns(headings, paths)
}

func newColumns(headings, paths []string) (*customColumns, error) {
	c := &customColumns{headings: headings}
	for i, text := range paths {
		path, err := ParsePath(text)
		if err != nil {
			return nil, fmt.Errorf("column %s: %w", headings[i], err)
		}
		c.paths = append(c.paths, path)
	}
	return c, nil
}

// format returns a row for a decoded document or, if it is a list, for each of its items.
func (c *customColumns) format(document any, withHeadings bool) string {
	if withHeadings && strings.Join(c.headings, "") != "" {
		c.table.Add(c.headings...)
	}
	object, _ := document.(map[string]any)
	items, isList := object["items"].([]any)
	if !isList {
		items = []any{document}
	}
	for _, item := range items {
		var row []string
		for _, path := range c.paths {
			row = append(row, formatValues(path.Find(item)))
		}
		c.table.Add(row...)
	}
	return c.table.Flush()
}

func formatValues(values []any) string {
	if len(values) == 0 {
		return "<none>"
	}
	var texts []string
	for _, value := range values {
		texts = append(texts, fmt.Sprint(value))
	}
	return strings.Join(texts, ",")
}
