package summary

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/client-go/util/jsonpath"
	kjson "sigs.k8s.io/json"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// heartbeat is short, so that a console notices a dead connection quickly.
const heartbeat = 5 * time.Second

// Config holds the dependencies of the routes. All fields are required.
type Config struct {
	Store   store.Store
	Sources []Source
	Logger  *slog.Logger
	// Authorize returns an error unless the caller has the given role.
	Authorize func(context.Context, rest.Access) error
}

type server struct {
	Config
	mu    sync.Mutex // guards the entries and revision of index
	index *index

	historyMu sync.Mutex
	history   *history
}

// Register adds [meta.EventsPath] and the routes below [meta.SummariesPath]. The result shares
// their cache.
func Register(api *rest.API, config Config) Service {
	s := &server{Config: config, index: newIndex(config.Sources)}
	s.history = newHistory(s.index)
	tags := []string{"Summaries"}
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: meta.SummariesPath, ID: "list-summaries", Access: rest.View, AnyReplica: true, Tags: tags,
		Summary:     "Search objects of all kinds",
		Description: "Returns the health of each object and its cause. Kinds that the caller may not read are omitted.",
	}, s.list)
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: meta.SummariesPath + "/events", ID: "watch-summaries", Access: rest.View, AnyReplica: true, Tags: tags,
		Summary: "Wait for changes to objects of any kind", Produces: "application/json",
		Description: `Streams a line such as {"resourceVersion":42} after changes, and an empty line every 5 seconds otherwise.`,
	}, s.watch)
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: meta.EventsPath, ID: "list-events", Access: rest.View, AnyReplica: true, Tags: tags,
		Summary: "List what has recently happened to objects of all kinds",
		Description: "Returns creations, deletions, and changes of the desired state or the health. " +
			"A repeated event appears once, with a count. Kinds that the caller may not read are omitted.",
	}, s.listEvents)
	return s
}

type listInput struct {
	rest.ListInput
	Kinds  []string      `query:"kind" doc:"Comma-separated kinds, such as Tenant,Stream. By default, all."`
	Parent string        `query:"parent" doc:"Match only the objects of this tenant, node or user."`
	Name   string        `query:"name" doc:"Match only objects with this exact name."`
	Host   string        `query:"host" doc:"Match only virtual machines on this host."`
	Health []meta.Health `query:"health" enum:"failing,warning,progressing,healthy,idle" doc:"Comma-separated health values. By default, all."`
	Search string        `query:"q" maxLength:"200" doc:"Words that must all occur in the name, parent, title, host, address or labels, in any case."`
	Sort   string        `query:"sort" enum:"name,health,created,updated" doc:"The order. The most urgent health and the latest time come first. The default is name, or the kind's own order in a table."`
	Table  bool          `query:"table" doc:"Also return columns and cells. Requires exactly one kind."`

	Attention bool `query:"attention" doc:"Match only objects that are failing or have a warning, except those whose tenant reports the problem."`
}

type listOutput struct{ Body meta.SummaryList }

func (s *server) list(ctx context.Context, in *listInput) (*listOutput, error) {
	selector, err := in.Selector()
	if err != nil {
		return nil, err
	}
	sources, err := s.selectSources(ctx, in)
	if err != nil {
		return nil, err
	}
	if in.Table && in.Sort == "" && sources[in.Kinds[0]].NewestFirst {
		in.Sort = "created"
	}
	words := strings.Fields(strings.ToLower(in.Search))
	matches := func(e *entry) bool {
		switch {
		case sources[e.Kind] == nil,
			in.Attention && (sources[e.Kind].Covered || !needsAttention(e.Health)),
			in.Parent != "" && in.Parent != e.Parent,
			in.Name != "" && in.Name != e.Name,
			e.Auxiliary && in.Name == "" && (len(in.Health) == 0 || e.Health == meta.HealthHealthy),
			in.Host != "" && in.Host != e.Host,
			!selector.Matches(labels.Set(e.Labels)):
			return false
		}
		for _, word := range words {
			if !strings.Contains(e.text, word) {
				return false
			}
		}
		return true
	}

	out := meta.SummaryList{Items: []meta.Summary{}, Counts: map[string]map[meta.Health]int{}}
	for kind := range sources {
		out.Counts[kind] = map[meta.Health]int{}
	}
	// Locking first ensures that the view is not older than the index.
	s.mu.Lock()
	unlock := sync.OnceFunc(s.mu.Unlock)
	defer unlock()
	err = s.Store.View(ctx, func(r store.Reader) error {
		if err := s.index.update(r); err != nil {
			return err
		}
		var found []*entry
		for _, e := range s.index.entries {
			if matches(e) {
				if !e.Auxiliary {
					out.Counts[e.Kind][e.Health]++
				}
				if len(in.Health) == 0 || slices.Contains(in.Health, e.Health) {
					found = append(found, e)
				}
			}
		}
		unlock()
		slices.SortFunc(found, order(in.Sort))
		out.Metadata.ResourceVersion = r.Revision()
		out.Total = len(found)
		found = found[min(in.Offset, len(found)):]
		found = found[:min(in.Limit, len(found))]
		if in.Table {
			out.Columns = sources[in.Kinds[0]].Columns
			out.Items, err = s.table(r, found, out.Columns)
			return err
		}
		for _, e := range found {
			out.Items = append(out.Items, e.Summary)
		}
		return nil
	})
	return &listOutput{out}, err
}

// selectSources returns the requested sources that the caller may read, by kind.
func (s *server) selectSources(ctx context.Context, in *listInput) (map[string]*Source, error) {
	if in.Table && len(in.Kinds) != 1 {
		return nil, rest.Invalid(rest.Cause{Field: "table", Message: "requires exactly one kind"})
	}
	for _, kind := range in.Kinds {
		if !slices.ContainsFunc(s.Sources, func(source Source) bool { return source.Kind == kind }) {
			return nil, rest.Invalid(rest.Cause{Field: "kind", Message: fmt.Sprintf("unknown kind %.64q", kind)})
		}
	}
	selected := map[string]*Source{}
	for _, source := range s.index.sources {
		if len(in.Kinds) > 0 && !slices.Contains(in.Kinds, source.Kind) {
			continue
		}
		if err := s.Authorize(ctx, source.Access); err == nil {
			selected[source.Kind] = source
		} else if in.Table {
			return nil, err
		}
	}
	return selected, nil
}

func order(by string) func(a, b *entry) int {
	return func(a, b *entry) (c int) {
		switch by {
		case "health":
			c = compareHealth(a.Health, b.Health)
		case "created":
			c = b.CreatedAt.Compare(a.CreatedAt)
		case "updated":
			c = b.UpdatedAt.Compare(a.UpdatedAt)
		}
		if c == 0 {
			c = strings.Compare(cmp.Or(a.Title, a.Name), cmp.Or(b.Title, b.Name))
		}
		if c == 0 {
			c = cmp.Or(strings.Compare(a.Kind, b.Kind), strings.Compare(a.name, b.name))
		}
		return c
	}
}

// table summarizes the objects of a page again, with cells.
func (s *server) table(r store.Reader, page []*entry, columns []meta.Column) ([]meta.Summary, error) {
	rows := []meta.Summary{}
	for _, e := range page {
		obj, err := r.Get(e.storedKind, e.name)
		if err != nil {
			return nil, err
		}
		row, value, err := s.index.summarize(r, obj)
		if err != nil {
			return nil, err
		}
		if row.Cells, err = cells(value, columns); err != nil {
			return nil, err
		}
		rows = append(rows, *row)
	}
	return rows, nil
}

func cells(value any, columns []meta.Column) ([]string, error) {
	encoded, err := json.Marshal(value)
	if err != nil {
		return nil, fmt.Errorf("encode table row: %w", err)
	}
	var data any
	if err := kjson.UnmarshalCaseSensitivePreserveInts(encoded, &data); err != nil {
		return nil, fmt.Errorf("decode table row: %w", err)
	}
	row := make([]string, len(columns))
	for i, c := range columns {
		var text strings.Builder
		path := jsonpath.New(c.Name).AllowMissingKeys(true)
		// Leave the cell empty for null values. jsonpath returns an error if the path passes through a
		// null, and prints "null" if the path ends at one.
		if path.Parse(c.JSONPath) != nil || path.Execute(&text, data) != nil || text.String() == "null" {
			continue
		}
		row[i] = strings.TrimSpace(text.String())
		if c.Format == meta.FormatLength && row[i] != meta.Redacted {
			row[i] = fmt.Sprint(text.Len())
		}
	}
	return row, nil
}

func (s *server) watch(ctx context.Context, _ *struct{}) (*rest.Stream, error) {
	var revision int64
	if err := s.Store.View(ctx, func(r store.Reader) error {
		revision = r.Revision()
		return nil
	}); err != nil {
		return nil, err
	}
	watcher, err := s.Store.Watch(ctx, revision, s.index.queries...)
	if err != nil {
		return nil, err
	}
	return rest.WatchStream(rest.Watch{Heartbeat: heartbeat, Close: watcher.Close, Next: func(ctx context.Context) (rest.Frames, error) {
		batch, err := watcher.Next(ctx)
		if err != nil {
			return rest.Frames{}, err
		}
		// Skip to the newest batch, because only its revision is reported.
		for next, ok := watcher.Ready(); ok; next, ok = watcher.Ready() {
			batch = next
		}
		event, err := rest.EncodeEvent(meta.ListMetadata{ResourceVersion: batch.Revision})
		return rest.Frames{Events: [][]byte{event}}, err
	}}), nil
}
