package cmdutil

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"k8s.io/client-go/util/jsonpath"
	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/cli/ui"
)

// Output is the value of the -o flag, which always selects a format. It implements [pflag.Value],
// so an invalid format is rejected before the command has any effect.
type Output struct {
	Format    string
	NoHeaders bool

	env      *Env
	formats  []string
	template *jsonpath.JSONPath
	columns  *customColumns
	printed  bool
}

// FormatFlag defines -o with the structured formats and any extra ones.
func (e *Env) FormatFlag(cmd *cobra.Command, extra ...string) *Output {
	o := &Output{env: e, formats: slices.Concat(extra, []string{"yaml", "json", "jsonpath="})}
	cmd.Flags().VarP(o, "output", "o", "output format: "+o.usage())
	CompleteFlag(cmd, "output", o.formats...)
	return o
}

// OutputFlags defines -o and --no-headers for a command that prints a table by default.
func (e *Env) OutputFlags(cmd *cobra.Command) *Output {
	o := e.FormatFlag(cmd, "wide", "name", "custom-columns=", "custom-columns-file=")
	cmd.Flags().BoolVar(&o.NoHeaders, "no-headers", false, "omit table headers")
	return o
}

func (o *Output) usage() string {
	placeholders := strings.NewReplacer("columns=", "columns=SPEC", "file=", "file=FILE", "jsonpath=", "jsonpath=TEMPLATE")
	return placeholders.Replace(strings.Join(o.formats, ", "))
}

func (o *Output) String() string { return o.Format }

// Type returns the placeholder shown in help.
func (*Output) Type() string { return "format" }

// Set parses a format.
func (o *Output) Set(format string) (err error) {
	o.Format = format
	o.template = nil
	o.columns = nil
	switch name, argument, _ := strings.Cut(format, "="); {
	case !slices.Contains(o.formats, name+"="):
	case name == "custom-columns":
		o.columns, err = parseColumns(argument)
		return err
	case name == "custom-columns-file":
		o.columns, err = readColumns(argument)
		return err
	}
	if template, ok := strings.CutPrefix(format, "jsonpath="); ok {
		if !strings.Contains(template, "{") {
			template = "{" + template + "}"
		}
		o.template = jsonpath.New("output").AllowMissingKeys(true)
		return o.template.Parse(template)
	}
	if !slices.Contains(o.formats, format) {
		return fmt.Errorf("must be one of %s", o.usage())
	}
	return nil
}

// Tabular reports whether the format is the default or wide.
func (o *Output) Tabular() bool { return o.Format == "" || o.Format == "wide" }

// Structured reports whether the format is YAML, JSON, JSONPath or custom columns.
func (o *Output) Structured() bool { return !o.Tabular() && o.Format != "name" }

// HasColumns reports whether the format is custom columns, which are aligned only within a list.
func (o *Output) HasColumns() bool { return o.columns != nil }

// Print writes v as one document in a structured format.
func (o *Output) Print(v any) error {
	if o.Format == "json" {
		encoder := json.NewEncoder(o.env.Out)
		encoder.SetEscapeHTML(false)
		encoder.SetIndent("", "  ")
		return encoder.Encode(v)
	}
	if o.template != nil {
		return o.printTemplate(v)
	}
	if o.columns != nil {
		return o.printColumns(v)
	}
	data, err := yaml.Marshal(v)
	if err != nil {
		return fmt.Errorf("encode output as YAML: %w", err)
	}
	if o.printed {
		o.env.Printf("---\n")
	}
	o.printed = true
	_, err = o.env.Out.Write(data)
	return err
}

func (o *Output) printColumns(v any) error {
	value, err := decoded(v)
	if err != nil {
		return err
	}
	withHeadings := !o.printed && !o.NoHeaders
	o.printed = true
	_, err = io.WriteString(o.env.Out, o.columns.format(value, withHeadings))
	return err
}

func (o *Output) printTemplate(v any) error {
	value, err := decoded(v)
	if err != nil {
		return err
	}
	var b strings.Builder
	if err := o.template.Execute(&b, value); err != nil {
		return fmt.Errorf("jsonpath: %w", err)
	}
	_, err = fmt.Fprintln(o.env.Out, strings.TrimSuffix(b.String(), "\n"))
	return err
}

// Row is one item of a list whose items are not resources. Name is printed for -o name, Value for the
// structured formats, and Cells for a table. -o wide appends Wide to Cells.
type Row struct {
	Name        string
	Value       any
	Cells, Wide []string
}

// PrintRows prints a list. header.Name describes the items, in the plural.
func (o *Output) PrintRows(header Row, rows []Row) error {
	switch {
	case o.Structured():
		items := []any{}
		for _, row := range rows {
			items = append(items, row.Value)
		}
		return o.Print(map[string]any{"items": items, "total": len(items)})
	case o.Tabular() && len(rows) == 0:
		o.env.Notef("No %s found.\n", header.Name)
	case o.Tabular() && !o.NoHeaders:
		rows = append([]Row{header}, rows...)
	}
	var table ui.Table
	for _, row := range rows {
		switch o.Format {
		case "name":
			table.Add(row.Name)
		case "wide":
			table.Add(slices.Concat(row.Cells, row.Wide)...)
		default:
			table.Add(row.Cells...)
		}
	}
	_, err := io.WriteString(o.env.Out, table.Flush())
	return err
}
