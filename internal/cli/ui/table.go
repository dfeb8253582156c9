// Package ui renders tables, descriptions and live progress for a terminal.
package ui

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

// Table aligns rows in columns. Unlike text/tabwriter, it keeps column widths across flushes,
// which watch output needs.
type Table struct {
	rows   [][]string
	widths []int
}

// Add buffers a row. It collapses whitespace and shows empty cells as "-".
func (t *Table) Add(cells ...string) {
	row := make([]string, len(cells))
	for i, cell := range cells {
		row[i] = cmp.Or(strings.Join(strings.Fields(cell), " "), "-")
		if i == len(t.widths) {
			t.widths = append(t.widths, 0)
		}
		t.widths[i] = max(t.widths[i], utf8.RuneCountInString(row[i]))
	}
	t.rows = append(t.rows, row)
}

// Reserve widens the columns whose values tend to grow during a watch. Call it before Add.
func (t *Table) Reserve(header []string) {
	widths := map[string]int{"EVENT": 8, "STAGE": 12, "PHASE": 9, "ROLE": 12, "CONVERGENCE": 28, "AGE": 5}
	for _, name := range header {
		t.widths = append(t.widths, widths[name])
	}
}

// Flush formats and removes the buffered rows.
func (t *Table) Flush() string {
	var b strings.Builder
	for _, row := range t.rows {
		for i, cell := range row {
			if i < len(row)-1 {
				cell = fmt.Sprintf("%-*s   ", t.widths[i], cell)
			}
			b.WriteString(cell)
		}
		b.WriteByte('\n')
	}
	t.rows = nil
	return b.String()
}

// FormatTable formats a complete table.
func FormatTable(header []string, rows [][]string) string {
	var t Table
	t.Add(header...)
	for _, row := range rows {
		t.Add(row...)
	}
	return t.Flush()
}

// Description builds the output of describe.
type Description struct {
	strings.Builder
	Now time.Time
}

// Field adds a named value, unless it is empty. An empty name continues the previous field.
func (d *Description) Field(name, value string) {
	if name != "" {
		name += ":"
	}
	if value != "" {
		fmt.Fprintf(&d.Builder, "%-22s%s\n", name, value)
	}
}

// Time adds a timestamp and its age, unless it is zero.
func (d *Description) Time(name string, t time.Time) {
	if !t.IsZero() {
		d.Field(name, fmt.Sprintf("%s (%s ago)", t.UTC().Format(time.RFC3339), Since(t, d.Now)))
	}
}

// Map adds one line for each key.
func (d *Description) Map(name string, values map[string]string) {
	if len(values) == 0 {
		d.Field(name, "<none>")
	}
	for _, key := range slices.Sorted(maps.Keys(values)) {
		d.Field(name, key+"="+values[key])
		name = ""
	}
}

// Section adds indented text under a title.
func (d *Description) Section(title, text string) {
	fmt.Fprintf(&d.Builder, "\n%s:\n%s", title, Indent(cmp.Or(text, "<none>")))
}

// Table adds a section that holds a table.
func (d *Description) Table(title string, header []string, rows [][]string) {
	text := ""
	if len(rows) > 0 {
		text = FormatTable(header, rows)
	}
	d.Section(title, text)
}
