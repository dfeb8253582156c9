package addons

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestFindOperands(t *testing.T) {
	object := func(name, ownerVersion, owner string) string {
		return fmt.Sprintf(`{"metadata": {"namespace": "a", "name": %q,
			"ownerReferences": [{"apiVersion": %q, "kind": "Part", "name": %[3]q, "uid": %[3]q}]}}`, name, ownerVersion, owner)
	}
	const (
		apps  = "/apis/apps/v1/namespaces/a/"
		pods  = "/api/v1/namespaces/a/pods?"
		parts = "/apis/a.test/v1/namespaces/a/parts/"
		all   = "fieldSelector=&limit=500"
		query = "fieldSelector=spec.restartPolicy%3DAlways&limit=500"
	)
	responses := map[string]string{
		"/apis/a.test/v1":            `{"resources": [{"name": "parts", "kind": "Part", "namespaced": true}]}`,
		"/apis/gone.test/v1":         `{}`,
		parts + "child":              object("child", "a.test/v1", "root"),
		parts + "cycle":              object("cycle", "a.test/v1", "cycle"),
		apps + "deployments?" + all:  `{"items": [` + object("direct", "a.test/v1", "root") + `]}`,
		apps + "replicasets?" + all:  `{"items": [` + object("unrelated", "unavailable.test/v1", "other") + `]}`,
		apps + "statefulsets?" + all: `{"items": [` + object("in-a-cycle", "a.test/v1", "cycle") + `]}`,
		apps + "daemonsets?" + all:   `{"items": [` + object("orphan", "gone.test/v1", "gone") + `]}`,
		pods + query:                 `{"metadata": {"continue": "2"}, "items": [` + object("replica", "apps/v1", "direct") + `]}`,
		pods + "continue=2&" + query: `{"items": [` + object("indirect", "a.test/v1", "child") + `]}`,
	}
	find := func() ([]member, error) {
		root := located{Ref: addon.Ref{APIVersion: "a.test/v1", Kind: "Part", Namespace: "a", Name: "root"}, live: &observed{uid: "root"}}
		p := &pass{session: &session{cache: &cache{kube: serveObjects(t, maps.Clone(responses))}}}
		return p.findOperands(t.Context(), []member{{located: root}})
	}
	operands, err := find()
	pathtest.Must(t, err)
	var got []string
	for _, o := range operands {
		got = append(got, o.String())
	}
	if want := []string{"Deployment a/direct", "Pod a/indirect"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}

	delete(responses, parts+"child")
	if _, err := find(); err == nil {
		t.Error("an unreadable owner in the add-on's own API group was ignored")
	}
}

func TestOperatorsGetTimeToAct(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		database := &release{name: "database", Spec: "a", Entries: []addon.Entry{{Ref: addon.Ref{APIVersion: "a.test/v1", Kind: "Database"}}}}
		operator := &release{name: "operator", Spec: "b", StartedAt: time.Now()}
		p := &pass{
			session: &session{cache: &cache{releases: map[string]*release{}}, healthySince: map[string]time.Time{}},
			timing:  cluster.Timing{ProbeInterval: 10 * time.Second},
		}
		for _, step := range []struct {
			name    string
			change  func()
			healthy bool
		}{
			{"without custom resources", func() {}, true},
			{"with them", func() { p.hasCustomResources = true }, false},
			{"almost settled", func() { <-time.After(9 * time.Second) }, false},
			{"settled", func() { <-time.After(time.Second) }, true},
			{"while another add-on is installed", func() { p.releases[operator.name] = operator }, false},
			{"once that is healthy", func() { p.healthySince[operator.name] = time.Now() }, false},
			{"once that has settled", func() { <-time.After(10 * time.Second) }, true},
			{"once that is unhealthy again", func() { delete(p.healthySince, operator.name) }, false},
			{"once that has failed", func() { <-time.After(progressDeadline) }, true},
			{"after a boot", func() { p.forgetPastBoots([]string{"new"}) }, false},
			{"confirmed before the server restarted", func() { p.confirmed = map[string]bool{database.name: true} }, true},
		} {
			step.change()
			p.settling = false
			p.nextScan = time.Now().Add(time.Hour)
			err := p.checkAddon(t.Context(), database, nil, p.healthySince[database.name])
			p.scheduleScan()
			want := cloudv1.AddonProgressing
			if step.healthy {
				want = cloudv1.AddonHealthy
			}
			if got := (progress{release: database, err: redactValues(err, cloudv1.Addon{})}).status(time.Now()); got.State != want {
				t.Errorf("%s: got %+v, want %s", step.name, got, want)
			}
			if !step.healthy && !p.nextScan.IsZero() {
				t.Errorf("%s: the next pass would not look for operands", step.name)
			}
		}
	})
}
