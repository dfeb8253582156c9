package resource

import (
	"context"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

// printer buffers the output of get, so that columns can be aligned.
type printer struct {
	*getOptions
	showKind  bool // prefix names with their kind, to tell the tables apart
	documents []any
	kinds     []*Kind
	tables    []*ui.Table // parallel to kinds
}

// add buffers an object that was read from t.
func (p *printer) add(t Target, o *meta.Object, event string) {
	switch {
	case p.output.Structured() && p.events && p.watch:
		p.documents = append(p.documents, map[string]any{"type": event, "object": t.Kind.document(o)})
	case p.output.Structured():
		p.documents = append(p.documents, t.Kind.document(o))
	case !p.output.Tabular():
		member := t.member(o)
		member.displayName = "" // Scripts need a name that is unique and stable.
		p.Printf("%s\n", member)
	case event == meta.Deleted && !p.events:
		p.Printf("%s deleted\n", t.member(o))
	default:
		parentSelected := t.Kind.scoped() && !t.qualified
		columns := t.Kind.columns(p.output.Format == "wide", parentSelected)
		cells := t.Kind.cells(columns, o, p.Now())
		if i := slices.Index(headings(columns), "NAME"); i >= 0 && p.showKind {
			cells[i] = t.member(o).String()
		}
		row := p.decorate(cells, event, labels.FormatLabels(o.Metadata.Labels))
		p.table(t.Kind, columns).Add(row...)
	}
}

// member returns the target of an object that was read from t.
func (t Target) member(o *meta.Object) Target {
	m := t.Kind.targetOf(o)
	m.qualified = t.qualified
	m.displayName = t.Kind.displayNameOf(o)
	return m
}

func (p *printer) decorate(row []string, event, labelText string) []string {
	if p.events && p.watch {
		row = slices.Insert(row, 0, event)
	}
	if p.showLabels {
		row = append(row, labelText)
	}
	return row
}

func (p *printer) table(k *Kind, columns []meta.Column) *ui.Table {
	if i := slices.Index(p.kinds, k); i >= 0 {
		return p.tables[i]
	}
	table := &ui.Table{}
	header := p.decorate(headings(columns), "EVENT", "LABELS")
	if p.watch {
		table.Reserve(header)
	}
	if !p.output.NoHeaders {
		table.Add(header...)
	}
	p.kinds = append(p.kinds, k)
	p.tables = append(p.tables, table)
	return table
}

func (p *printer) flush(asList bool) error {
	documents := append([]any{}, p.documents...) // not nil, so that an empty list prints as []
	p.documents = nil
	if asList && p.output.Structured() {
		return p.output.Print(map[string]any{"apiVersion": meta.APIVersion, "kind": "List", "items": documents})
	}
	for _, doc := range documents {
		if err := p.output.Print(doc); err != nil {
			return err
		}
	}
	var tables []string
	for _, table := range p.tables {
		tables = append(tables, table.Flush())
	}
	_, err := io.WriteString(p.Out, strings.Join(tables, "\n"))
	return err
}

func (p *printer) printWatch(ctx context.Context, t Target, q Query) error {
	if t.Kind.scoped() && t.Parent == "" && !t.Kind.ListsAcrossParents {
		return t.missingParent(p.scope)
	}
	listed := false
	for e, err := range t.watch(ctx, q) {
		if err != nil {
			return err
		}
		if e.Type == meta.Bookmark {
			listed = true
		} else {
			p.add(t, &e.Object, e.Type)
		}
		if listed {
			if err := p.flush(p.output.HasColumns()); err != nil {
				return err
			}
		}
	}
	return nil
}

// Print prints the object that t names, as get does.
func (r *Registry) Print(ctx context.Context, output *cmdutil.Output, t Target) error {
	o, err := t.Get(ctx)
	if err != nil {
		return err
	}
	p := &printer{getOptions: &getOptions{Registry: r, output: output}}
	p.add(t, o, "")
	return p.flush(false)
}

func (k *Kind) columns(wide, omitParent bool) []meta.Column {
	return slices.DeleteFunc(slices.Clone(k.Columns), func(c meta.Column) bool {
		if c.Wide && !wide {
			return true
		}
		return omitParent && strings.EqualFold(c.Name, k.Parent)
	})
}

func headings(columns []meta.Column) []string {
	var names []string
	for _, c := range columns {
		names = append(names, c.Name)
	}
	return names
}

func (k *Kind) cells(columns []meta.Column, o *meta.Object, now time.Time) []string {
	data := prune(unstructured(o))
	var row []string
	for _, c := range columns {
		text := formatCell(c, evaluate(c.JSONPath, data), now)
		row = append(row, text)
	}
	return row
}

// inLargerUnit spells a number of small units in the large one, if that needs no fraction.
func inLargerUnit(number, small string, factor int64, large string) string {
	n, err := strconv.ParseInt(number, 10, 64)
	if err != nil || n%factor != 0 {
		return number + small
	}
	return strconv.FormatInt(n/factor, 10) + large
}

func formatCell(c meta.Column, text string, now time.Time) string {
	if c.Format == "" {
		text = strings.Trim(text, " ") // a template may join fields that are missing
	}
	if text == "" && c.Format != meta.FormatBool {
		return c.Default
	}
	switch c.Format {
	case meta.FormatBool:
		return ui.Bool(strings.EqualFold(text, "true"))
	case meta.FormatLength:
		if text == cloudv1.Redacted {
			return text
		}
		return strconv.Itoa(len(text))
	case meta.FormatMebibytes:
		return inLargerUnit(text, "Mi", 1024, "Gi")
	case meta.FormatMillicores:
		return inLargerUnit(text, "m", 1000, "")
	case meta.FormatSum, meta.FormatBytes:
		var sum int64
		for word := range strings.FieldsSeq(text) {
			n, _ := strconv.ParseInt(word, 10, 64)
			sum += n
		}
		if c.Format == meta.FormatBytes && sum > 0 {
			return ui.Bytes(sum)
		}
		return strconv.FormatInt(sum, 10)
	case meta.FormatAge, meta.FormatTime:
		t, _ := time.Parse(time.RFC3339, text)
		switch {
		case t.IsZero():
			return c.Default
		case c.Format == meta.FormatAge:
			return ui.Since(t, now)
		case t.After(now):
			return "in " + ui.Age(t.Sub(now))
		}
		return ui.Since(t, now) + " ago"
	}
	return text
}

// LabelColumn returns a column that shows the value of a label.
func LabelColumn(name, label string) meta.Column {
	return meta.Column{Name: name, JSONPath: "{.metadata.labels." + strings.ReplaceAll(label, ".", `\.`) + "}"}
}
