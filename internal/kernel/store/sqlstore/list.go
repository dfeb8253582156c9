package sqlstore

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/selection"

	"freehold.dev/freehold/internal/kernel/store"
)

// List implements [store.Reader].
func (r *reader) List(q store.Query) (*store.List, error) {
	k, err := r.kind(q.Kind)
	if err != nil {
		return nil, err
	}
	if r.vacant.has(q) {
		return &store.List{Revision: r.revision}, nil
	}
	l, err := r.list(k, q)
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", q.Kind, err)
	}
	return l, nil
}

func (r *reader) list(k *kind, q store.Query) (*store.List, error) {
	q.Offset = max(q.Offset, 0)
	p := planOf(q)
	if p.empty {
		return &store.List{Revision: r.revision}, nil
	}
	l := &store.List{Revision: r.revision}
	size := 0
	full := func() bool {
		atLimit := q.Limit > 0 && len(l.Objects) == q.Limit
		atMaxBytes := q.MaxBytes > 0 && len(l.Objects) > 1 && size >= q.MaxBytes
		return atLimit || atMaxBytes
	}
	add := func(o *store.Object) {
		l.Objects = append(l.Objects, o)
		size += o.Size()
	}
	if !p.exact {
		// The selector cannot be expressed in SQL, so every candidate must be read.
		return l, r.eachObject(k, p, 0, 0, func(o *store.Object) bool {
			if q.Selector.Matches(labels.Set(o.Labels)) {
				l.Total++
				if l.Total > q.Offset && !full() {
					add(o)
				}
			}
			return true
		})
	}
	err := r.eachObject(k, p, q.Offset, q.Limit, func(o *store.Object) bool {
		add(o)
		return !full()
	})
	l.Total = q.Offset + len(l.Objects)
	// The total is known only if the page includes the last match.
	pastEnd := q.Offset > 0 && len(l.Objects) == 0
	if err == nil && (full() || pastEnd) {
		l.Total, err = r.count(p)
	}
	return l, err
}

// eachObject calls f for the objects of one page, until it returns false.
func (r *reader) eachObject(k *kind, p plan, offset, limit int, f func(*store.Object) bool) error {
	if limit <= 0 {
		limit = math.MaxInt32
	}
	err := r.run(p, func(row Row) error {
		rec, err := k.decode(row.Bytes(0))
		if err == nil && !f(rec.object) {
			return errStopScan
		}
		return cmp.Or(err, r.canceled())
	}, p.pageSQL(), append(slices.Clone(p.args), limit, offset)...)
	if errors.Is(err, errStopScan) {
		return nil
	}
	return err
}

func (r *reader) count(p plan) (n int, err error) {
	err = r.run(p, func(row Row) error {
		n = int(row.Int64(0))
		return nil
	}, p.countSQL(), p.args...)
	return n, err
}

// run runs a statement of p.
func (r *reader) run(p plan, each func(Row) error, sql string, args ...any) error {
	if p.cacheable {
		return r.conn.Query(each, sql, args...)
	}
	return r.conn.QueryOnce(each, sql, args...)
}

// plan is a query translated to SQL. Candidates come from one driving table, d: the terms of the
// query's index or of one label if possible, otherwise all objects of the kind. Every other
// requirement is a subquery on terms.
type plan struct {
	from  string
	where []string
	order string
	args  []any
	// exact is false if the SQL selects a superset of the query's results.
	exact bool
	// empty is set if the query cannot match anything.
	empty bool
	// cacheable is set if the SQL text is one of few variants, so that caching the prepared statement
	// cannot grow the connection's cache without bound.
	cacheable bool
}

// maxCacheable is the largest number of single-value requirements in a cacheable statement.
const maxCacheable = 2

func cacheable(requirements labels.Requirements) bool {
	hasSeveralValues := func(r labels.Requirement) bool { return len(r.ValuesUnsorted()) > 1 }
	return len(requirements) <= maxCacheable && !slices.ContainsFunc(requirements, hasSeveralValues)
}

// With ORDER BY or LIMIT, SQLite recompiles a statement whenever the value of a bare parameter
// changes. Wrapping the parameter in an expression prevents that.
const (
	equalSQL = " = +?"
	limitSQL = " LIMIT 0 + ?"
)

func (p *plan) pageSQL() string {
	return "SELECT o.data FROM (SELECT d.id, d.name FROM " + p.from + " AS d WHERE " + strings.Join(p.where, " AND ") +
		" ORDER BY " + p.order + limitSQL + " OFFSET ?) AS d CROSS JOIN objects AS o ON o.id = d.id ORDER BY " + p.order
}

func (p *plan) countSQL() string {
	return "SELECT count(*) FROM " + p.from + " AS d WHERE " + strings.Join(p.where, " AND ")
}

func (p *plan) and(condition string, args ...any) {
	p.where = append(p.where, condition)
	p.args = append(p.args, args...)
}

func planOf(q store.Query) plan {
	p := plan{from: "objects", order: "d.name", exact: true}
	if q.NewestFirst {
		p.order = "d.id DESC"
	}
	requirements := labels.Requirements{}
	if q.Selector != nil {
		var selectable bool
		requirements, selectable = q.Selector.Requirements()
		if !selectable {
			return plan{empty: true}
		}
	}
	p.cacheable = cacheable(requirements)
	p.and("d.kind"+equalSQL, q.Kind)
	driver := -1
	if q.Index != "" {
		p.from = "terms"
		p.and("d.field"+equalSQL+" AND d.value"+equalSQL, indexField(q.Index), q.Value)
	} else {
		driver = mostSelective(requirements)
	}
	if driver >= 0 {
		p.from = "terms"
		condition := "d.field" + equalSQL
		if values := requirements[driver].ValuesUnsorted(); len(values) > 0 {
			condition += " AND d.value" + inSQL(values)
		}
		p.and(condition, valuesOf(requirements[driver])...)
	}
	if q.Name != "" {
		p.and("d.name"+equalSQL, q.Name)
	}
	if q.Prefix != "" {
		p.and("d.name >= ? AND d.name < ?", q.Prefix, afterPrefix(q.Prefix))
	}
	for i, requirement := range requirements {
		if i != driver {
			p.require(requirement)
		}
	}
	return p
}

// Requirements beyond these limits are evaluated in memory, where the work can be canceled.
const (
	maxProbes = 10
	maxValues = 500
)

// mostSelective returns the index of the requirement that should drive the query: the one with the
// fewest allowed values, or else an existence test. It returns -1 if there is none.
func mostSelective(requirements labels.Requirements) int {
	// The cost of a requirement is its number of allowed values, or one of these.
	const (
		existsCost   = maxValues + 1
		unusableCost = maxValues + 2
	)
	best, bestCost := -1, unusableCost
	for i, r := range requirements {
		cost := unusableCost
		switch r.Operator() {
		case selection.Equals, selection.DoubleEquals, selection.In:
			if len(r.ValuesUnsorted()) <= maxValues {
				cost = len(r.ValuesUnsorted())
			}
		case selection.Exists:
			cost = existsCost
		}
		if cost < bestCost {
			best, bestCost = i, cost
		}
	}
	return best
}

// require adds a subquery for one requirement of a label selector. If the requirement must be
// evaluated in memory, require clears p.exact instead.
func (p *plan) require(r labels.Requirement) {
	if len(p.where) > maxProbes || len(r.ValuesUnsorted()) > maxValues {
		p.exact = false
		return
	}
	probe := "EXISTS (SELECT 1 FROM terms AS t WHERE t.kind = d.kind AND t.name = d.name AND t.field" + equalSQL
	switch r.Operator() {
	case selection.Equals, selection.DoubleEquals, selection.In:
		p.and(probe+" AND t.value"+inSQL(r.ValuesUnsorted())+")", valuesOf(r)...)
	case selection.NotEquals, selection.NotIn:
		p.and("NOT "+probe+" AND t.value"+inSQL(r.ValuesUnsorted())+")", valuesOf(r)...)
	case selection.Exists:
		p.and(probe+")", valuesOf(r)...)
	case selection.DoesNotExist:
		p.and("NOT "+probe+")", valuesOf(r)...)
	default:
		// The index is textual, so it cannot evaluate numeric comparisons.
		p.exact = false
	}
}

// valuesOf returns the SQL arguments for a requirement: its field, then its values.
func valuesOf(r labels.Requirement) []any {
	args := []any{labelField(r.Key())}
	for _, v := range r.ValuesUnsorted() {
		args = append(args, v)
	}
	return args
}

// inSQL returns a comparison with any of values, which are bound as parameters.
func inSQL(values []string) string {
	if len(values) == 1 {
		return equalSQL
	}
	return " IN (?" + strings.Repeat(", ?", len(values)-1) + ")"
}

// afterPrefix returns the smallest string that sorts after every string with the prefix.
func afterPrefix(prefix string) string {
	for b := []byte(prefix); len(b) > 0; b = b[:len(b)-1] {
		if b[len(b)-1] < 0xff {
			b[len(b)-1]++
			return string(b)
		}
	}
	return "\xff\xff\xff\xff"
}
