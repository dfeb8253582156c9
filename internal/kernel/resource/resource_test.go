package resource_test

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/bubble"
)

type WidgetSpec struct {
	Size   int          `json:"size" doc:"The size."`
	Secret string       `json:"secret,omitempty" writeOnly:"true"`
	Parts  []WidgetSpec `json:"parts,omitempty"`
}

type WidgetStatus struct{ meta.Readiness }

type (
	widget     = meta.Resource[WidgetSpec, WidgetStatus]
	definition = resource.Definition[WidgetSpec, WidgetStatus]
	change     = resource.Change[WidgetSpec, WidgetStatus]
)

const (
	widgets = "/api/v1/boxes/a/widgets"
	cleanup = "rezuscloud.io/cleanup"
)

// fixture serves widgets below boxes. The box "a" exists.
type fixture struct {
	*testing.T
	def   *definition
	store store.Store
	api   *rest.API
	mux   *http.ServeMux
}

func newFixture(t *testing.T) *fixture {
	boxes := &definition{Info: &resource.Info{
		Kind: "Box", Singular: "box", Plural: "boxes", Storage: store.Kind{Name: "box"}, Finalizers: []string{cleanup},
	}}
	secrets := &definition{Info: &resource.Info{
		Kind: "Secret", Singular: "secret", Plural: "secrets", Storage: store.Kind{Name: "secret"},
		Parent: boxes.Info, ParentLabel: "box", ReadRole: rest.Admin,
	}}
	f := &fixture{T: t, mux: http.NewServeMux(), def: &definition{Info: &resource.Info{
		Kind: "Widget", Singular: "widget", Plural: "widgets", Storage: store.Kind{Name: "widget"},
		Parent: boxes.Info, ParentLabel: "box", Finalizers: []string{cleanup},
		DeleteFlags: map[string]string{"gently": "Be gentle."},
		Columns:     []meta.Column{{Name: "PARTS", Wide: true}, {Name: "SIZE"}},
	}}}
	kinds := resource.Registry{boxes, f.def, secrets}
	f.store = testkit.Store(t, kinds.StoreKinds()...)
	config := apitest.AllowAll()
	f.api = rest.New(f.mux, config)
	kinds.Register(f.api, resource.Config{Store: f.store, Authorize: config.Authorize})
	f.do(201, "POST", "/api/v1/boxes", `{"metadata":{"name":"a"}}`)
	return f
}

// do sends a request, checks its status and that the response contains the given strings, and
// returns the response.
func (f *fixture) do(status int, method, path, body string, contains ...string) string {
	f.Helper()
	var header []string
	if method == http.MethodPatch {
		header = []string{"Content-Type", apitest.MergePatch}
	}
	resp := apitest.Client{T: f.T, Handler: f.mux}.Do(method, path, body, header...)
	return string(resp.Want(status).WantBody(contains...).Body)
}

func TestMetadataValidation(t *testing.T) {
	f := newFixture(t)
	type labels = map[string]string
	for name, c := range map[string]struct {
		in    meta.Metadata
		field string
	}{
		"no name":               {meta.Metadata{}, "metadata.name"},
		"slash":                 {meta.Metadata{Name: "a/b"}, "metadata.name"},
		"uppercase":             {meta.Metadata{Name: "W"}, "metadata.name"},
		"long name":             {meta.Metadata{Name: strings.Repeat("w", 64)}, "metadata.name"},
		"reserved name":         {meta.Metadata{Name: "events"}, "metadata.name"},
		"label key":             {meta.Metadata{Name: "w", Labels: labels{"a b": "x"}}, "metadata.labels"},
		"label value":           {meta.Metadata{Name: "w", Labels: labels{"a": "x y"}}, "metadata.labels[a]"},
		"own parent":            {meta.Metadata{Name: "w", Labels: labels{"box": "a"}}, ""},
		"other parent":          {meta.Metadata{Name: "w", Labels: labels{"box": "b"}}, "metadata.labels[box]"},
		"large annotations":     {meta.Metadata{Name: "w", Annotations: labels{"a": strings.Repeat("x", 300<<10)}}, "metadata.annotations"},
		"default finalizer":     {meta.Metadata{Name: "w", Finalizers: []string{cleanup}}, ""},
		"custom finalizer":      {meta.Metadata{Name: "w", Finalizers: []string{"a.io/x"}}, ""},
		"reserved finalizer":    {meta.Metadata{Name: "w", Finalizers: []string{"rezuscloud.io/x"}}, "metadata.finalizers[0]"},
		"duplicate finalizer":   {meta.Metadata{Name: "w", Finalizers: []string{"a.io/x", "a.io/x"}}, "metadata.finalizers[1]"},
		"unqualified finalizer": {meta.Metadata{Name: "w", Finalizers: []string{"x"}}, "metadata.finalizers[0]"},
	} {
		result, err := f.def.Create(t.Context(), f.store, resource.Request{Parent: "a", DryRun: true}, &widget{Metadata: c.in})
		if c.field == "" {
			if err != nil || result.Stored.Labels["box"] != "a" || !slices.Contains(result.Stored.Finalizers, cleanup) {
				t.Errorf("%s: got %+v, %v; want the parent label and default finalizer", name, result, err)
			}
		} else if p, ok := errors.AsType[*rest.Problem](err); !ok || len(p.Causes) != 1 || p.Causes[0].Field != c.field {
			t.Errorf("%s: error = %v, want one for %s", name, err, c.field)
		}
	}
}

func TestKindAndAPIVersion(t *testing.T) {
	f := newFixture(t)
	const header = `"apiVersion":"freehold.dev/v1","kind":"Widget"`
	f.do(201, "POST", widgets, `{`+header+`,"metadata":{"name":"w"}}`, header)
	for _, r := range [][2]string{{"POST", ""}, {"PUT", "/w"}, {"PATCH", "/w"}, {"PUT", "/w/status"}} {
		f.do(400, r[0], widgets+r[1], `{"apiVersion":"v2","kind":"Box"}`, `"field":"kind"`, `"field":"apiVersion"`)
	}
}

func TestPatchNamesInvalidMetadata(t *testing.T) {
	f := newFixture(t)
	f.do(201, "POST", widgets, `{"metadata":{"name":"w"}}`)
	f.do(400, "PATCH", widgets+"/w", `{"metadata":1}`, `"field":"metadata"`)
}

func TestDeletion(t *testing.T) {
	f := newFixture(t)
	const path = widgets + "/w"
	f.do(201, "POST", widgets, `{"metadata":{"name":"w","finalizers":["a.io/x"]}}`)
	f.do(400, "DELETE", path+"?gently=maybe", "", `"field":"gently"`)
	f.do(200, "DELETE", path, "")
	f.do(400, "PATCH", path, `{"spec":{"size":2},"metadata":{"finalizers":["a.io/late","`+cleanup+`"]}}`, `"field":"spec"`, `"field":"metadata.finalizers[0]"`)
	f.do(200, "PATCH", path, `{"metadata":{"finalizers":["`+cleanup+`"]}}`)
	f.do(400, "PATCH", path, `{"metadata":{"finalizers":null}}`, `"field":"metadata.finalizers"`)
	f.do(200, "PATCH", path+"?force=true", `{"metadata":{"finalizers":null}}`)
	f.do(404, "GET", path, "", `widget \"w\" not found`)
}

func TestDryRunStoresNothing(t *testing.T) {
	f := newFixture(t)
	body := f.do(201, "POST", widgets, `{"metadata":{"name":"w"}}`)
	before := f.do(200, "GET", widgets, "")
	f.def.AfterCommit = func(bool) { t.Error("AfterCommit ran in a dry run") }
	body = strings.NewReplacer(`"size":0`, `"size":2`, `"status":{}`, `"status":{"observedGeneration":1}`).Replace(body)
	f.do(201, "POST", widgets+"?dryRun=true", `{"metadata":{"name":"x"}}`, `"dryRun"`)
	f.do(200, "PUT", widgets+"/w?dryRun=true", body, `"size":2`)
	f.do(200, "PUT", widgets+"/w/status?dryRun=true", body, `"observedGeneration":1`)
	f.do(200, "PATCH", widgets+"/w?dryRun=true", `{"spec":{"size":2}}`, `"size":2`)
	f.do(200, "DELETE", widgets+"/w?dryRun=true", "", `"dryRun"`)
	f.do(200, "GET", widgets, "", before)
}

func TestDryRunReportsConsequences(t *testing.T) {
	f := newFixture(t)
	f.def.Consequences = func(c *change) ([]meta.Consequence, error) {
		if c.Old == nil || c.New.Spec.Size >= c.Old.Spec.Size {
			return nil, nil
		}
		return []meta.Consequence{{Effect: meta.EffectReboot, Kind: "Box", Name: c.Parent, Message: "a widget shrinks"}}, nil
	}
	f.do(201, "POST", widgets, `{"metadata":{"name":"w"},"spec":{"size":2}}`)
	f.do(200, "PATCH", widgets+"/w?dryRun=true", `{"spec":{"size":3}}`, `"dryRun":{"machines":[]}`)
	f.do(200, "PATCH", widgets+"/w?dryRun=true", `{"spec":{"size":1}}`,
		`"consequences":[{"effect":"reboot","kind":"Box","name":"a","message":"a widget shrinks"}]`)
	f.do(200, "DELETE", widgets+"/w?dryRun=true", "", `"consequences":[{"effect":"delete","kind":"Widget","parent":"a","name":"w"}]`)
}

func TestComputeRunsOutsideTransaction(t *testing.T) {
	f := newFixture(t)
	calls := 0
	f.def.Default = func(_ context.Context, c *change) error {
		c.New.Spec.Size = resource.Compute(c.Tx, "size", func() int {
			calls++
			f.do(201, "POST", "/api/v1/boxes", `{"metadata":{"name":"b"}}`) // would deadlock in a transaction
			return 7
		})
		return nil
	}
	f.do(201, "POST", widgets, `{"metadata":{"name":"w"}}`, `"size":7`, `"generation":1`)
	if calls != 1 {
		t.Errorf("computed %d times, want once", calls)
	}
}

func TestRedact(t *testing.T) {
	f := newFixture(t)
	f.def.Redact = func(spec *WidgetSpec) { spec.Secret = "" }
	const body = `{"metadata":{"name":"w"},"spec":{"size":3,"secret":"hunter2"}}`
	f.do(201, "POST", "/api/v1/boxes/a/secrets", body) // admin only, so scope=all must omit it
	responses := f.do(201, "POST", widgets, body)
	for _, path := range []string{widgets, widgets + "/w", widgets + "/events", widgets + "/w/events", "/api/v1/boxes/a/events?scope=all"} {
		responses += f.do(200, "GET", path, "", `"size":3`)
	}
	if responses += f.do(200, "DELETE", widgets+"/w", ""); strings.Contains(responses, "hunter2") {
		t.Errorf("a response contains the secret:\n%s", responses)
	}
}

func TestObjectNamedEvents(t *testing.T) {
	f := newFixture(t)
	f.def.AllowEventsName = true
	f.do(200, "GET", widgets+"/events", "", `"items":[]`)
	want := f.do(201, "POST", widgets, `{"metadata":{"name":"events"}}`)
	if got := f.do(200, "GET", widgets+"/events", ""); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestAPIResources(t *testing.T) {
	f := newFixture(t)
	var list meta.APIResourceList
	if err := json.Unmarshal([]byte(f.do(200, "GET", meta.DiscoveryPath, "")), &list); err != nil {
		t.Fatal(err)
	}
	r := list.Items[1]
	if r.Kind != "Widget" || r.Parent != "Box" || r.CollectionPath("a") != widgets || r.CollectionPath("") != "" || !r.Supports(meta.VerbWatch) {
		t.Errorf("resource = %+v", r)
	}
	var columns []string
	for _, c := range r.Columns {
		columns = append(columns, c.Name)
	}
	if want := []string{"BOX", "NAME", "SIZE", "AGE", "PARTS"}; !slices.Equal(columns, want) {
		t.Errorf("columns = %v, want %v", columns, want)
	}
	schema := f.do(200, "GET", r.SchemaPath, "", "The size.", "observedGeneration", `"writeOnly":true`, `"readOnly":true`)
	if strings.Contains(schema, "$ref") {
		t.Errorf("schema has references: %s", schema)
	}
	f.do(404, "GET", meta.DiscoveryPath+"/gadgets/schema", "")

	params := f.api.OpenAPI().Paths["/api/v1/boxes/{name}/widgets/{id}"].Get.Parameters
	if len(params) != 2 || params[0].Name != "name" || params[1].Name != "id" {
		t.Errorf("path parameters = %v, want name and id", params)
	}
}

// headerHook calls a function when the response begins.
type headerHook struct {
	*httptest.ResponseRecorder
	onHeader func()
}

func (w headerHook) WriteHeader(status int) {
	w.onHeader()
	w.ResponseRecorder.WriteHeader(status)
}

func TestWatchEndsIfObjectIsDeletedBeforeSnapshot(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const secrets = "/api/v1/boxes/a/secrets"
		f := newFixture(t)
		f.do(201, "POST", secrets, `{"metadata":{"name":"s"}}`)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		w := headerHook{httptest.NewRecorder(), func() { f.do(200, "DELETE", secrets+"/s", "") }}
		f.mux.ServeHTTP(w, httptest.NewRequestWithContext(ctx, "GET", secrets+"/s/events?watch=true&sse=true", nil))
		if ctx.Err() != nil || w.Code != 200 || strings.Contains(w.Body.String(), "id:") {
			t.Errorf("status %d, body %q, context %v; want the watch to end without a revision", w.Code, w.Body, ctx.Err())
		}
	})
}

func TestProtection(t *testing.T) {
	const (
		protect   = `{"metadata":{"annotations":{"freehold.dev/protected":"true"}}}`
		unprotect = `{"metadata":{"annotations":{"freehold.dev/protected":"false"}}}`
		field     = `"field":"metadata.annotations[freehold.dev/protected]"`
		refusal   = "Widget a/w is protected"
		secret    = "/api/v1/boxes/a/secrets/s"
	)
	f := newFixture(t)
	f.do(201, "POST", widgets, `{"metadata":{"name":"w"}}`)
	f.do(201, "POST", "/api/v1/boxes/a/secrets", `{"metadata":{"name":"s"}}`)
	f.do(400, "PATCH", widgets+"/w", strings.Replace(protect, "true", "yes", 1), field)
	f.do(200, "PATCH", widgets+"/w", protect)
	for _, path := range []string{widgets + "/w", widgets + "/w?dryRun=true", "/api/v1/boxes/a", "/api/v1/boxes/a?dryRun=true"} {
		f.do(409, "DELETE", path, "", refusal)
	}
	f.do(200, "GET", "/api/v1/boxes/a", "", `"deletionTimestamp":null`)

	f.def.Cascade = func(_ store.Reader, lost resource.Losses) (list []meta.Consequence, _ error) {
		for range lost.Of("Secret") {
			list = append(list, meta.Consequence{Effect: meta.EffectWipe, Kind: "Widget", Parent: "a", Name: "w"})
		}
		return list, nil
	}
	f.do(409, "DELETE", secret, "", refusal)
	f.def.Cascade = nil
	f.do(200, "PATCH", secret, protect)
	f.do(409, "DELETE", secret, "", "Secret a/s is protected") // it has no finalizer
	f.do(200, "PATCH", secret, unprotect)

	for effect, want := range map[meta.Effect]int{meta.EffectReboot: 200, meta.EffectWipe: 409} {
		f.def.Consequences = func(*change) ([]meta.Consequence, error) {
			return []meta.Consequence{{Effect: effect, Kind: "Widget", Parent: "a", Name: "w"}}, nil
		}
		f.do(want, "PATCH", widgets+"/w", `{"spec":{"size":2}}`)
	}
	f.def.Consequences = nil

	f.do(200, "PATCH", widgets+"/w", unprotect)
	f.do(200, "DELETE", "/api/v1/boxes/a", "")
	f.do(400, "PATCH", "/api/v1/boxes/a", protect, field, "already being deleted")
	f.do(400, "PATCH", widgets+"/w", protect, field, "already being deleted")
}

func TestCopyDoesNotJoinASet(t *testing.T) {
	created := newFixture(t).do(201, "POST", widgets, `{"metadata":{"name":"copy","annotations":{"freehold.dev/set":"site"}}}`)
	if strings.Contains(created, meta.AnnotationSet) {
		t.Errorf("the set would prune %s", created)
	}
}
