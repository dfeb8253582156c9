package addons

import (
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

// object returns an object in the namespace "a". Its controller is given as "apiVersion kind name".
// As a workload or a pod, it is not healthy.
func object(name, controller string) string {
	owner := strings.Fields(controller)
	return fmt.Sprintf(`{"metadata": {"namespace": "a", "name": %q,
		"ownerReferences": [{"apiVersion": %q, "kind": %q, "name": %q, "controller": true}]}}`, name, owner[0], owner[1], owner[2])
}

// scanningPass returns a pass in a cluster that has the given lists, by plural, and other responses.
func scanningPass(t *testing.T, lists map[string][]string, responses map[string]string) *pass {
	for _, c := range operandCollections {
		uri := c.path("", "") + "?fieldSelector=" + url.QueryEscape(c.fieldSelector) + "&limit=500"
		if responses[uri] == "" {
			responses[uri] = `{"items": [` + strings.Join(lists[c.plural], ",") + `]}`
		}
	}
	c := newCache(serveObjects(t, responses).client, cluster.Timing{ProbeInterval: time.Hour}, func() {})
	t.Cleanup(c.close)
	return &pass{session: &session{cache: c}, owners: map[objectKey]owner{}}
}

// operandsOf returns the reason for each operand of the add-on "mine", which has the given objects.
func operandsOf(t *testing.T, p *pass, objects ...addon.Ref) map[string]string {
	r := &release{name: "mine"}
	for _, ref := range objects {
		r.Entries = append(r.Entries, addon.Entry{Ref: ref})
		p.owners[keyOf(ref)] = owner{addon: r.name}
	}
	operands, err := p.findOperands(t.Context(), r)
	pathtest.Must(t, err)
	reasons := map[string]string{}
	for _, o := range operands {
		reasons[o.Name] = o.reason
	}
	return reasons
}

func TestFindOperands(t *testing.T) {
	const (
		parts = "/apis/a.test/v1/namespaces/a/parts/"
		query = "fieldSelector=spec.restartPolicy%3DAlways&limit=500"
	)
	p := scanningPass(t, map[string][]string{
		"deployments": {
			object("of-a-resource", "a.test/v1 Part root"),
			object("of-a-cluster-role", "rbac.authorization.k8s.io/v1 ClusterRole operator"),
			object("of-another-add-on", "a.test/v1 Part foreign"),
			object("of-a-labeled-owner", "a.test/v1 Part labeled"),
			object("of-an-exempt-owner", "a.test/v1 Part exempt"),
			object("of-an-old-version", "a.test/v0 Part child"),
			object("of-a-subresource", "a.test/v1 Part child/proxy"),
			`{"metadata": {"name": "labeled", "labels": {"freehold.dev/required-by": "mine"}}}`,
			`{"metadata": {"name": "with-labeled-pods"}, "spec": {"template": {"metadata": {"labels": {"freehold.dev/required-by": "mine"}}}}}`,
			`{"metadata": {"namespace": "a", "name": "beside-a-plain-workload"}}`,
		},
		"replicasets":  {object("operator-1", "apps/v1 Deployment operator")},
		"statefulsets": {object("in-a-cycle", "a.test/v1 Part cycle"), object("of-a-replica", "apps/v1 ReplicaSet operator-1")},
		"daemonsets":   {object("orphan", "gone.test/v1 Part gone"), object("of-the-operator", "apps/v1 Deployment operator")},
	}, map[string]string{
		"/apis/a.test":                       `{"preferredVersion": {"groupVersion": "a.test/v1"}}`,
		"/apis/a.test/v0":                    `{}`,
		"/apis/a.test/v1":                    `{"resources": [{"name": "parts", "kind": "Part", "namespaced": true}]}`,
		"/apis/apps/v1":                      `{"resources": [{"name": "replicasets", "kind": "ReplicaSet", "namespaced": true}]}`,
		"/apis/gone.test":                    `{"preferredVersion": {"groupVersion": "gone.test/v1"}}`,
		"/apis/gone.test/v1":                 `{}`,
		"/apis/rbac.authorization.k8s.io/v1": `{}`,
		parts + "root":                       `{}`,
		parts + "foreign":                    `{}`,
		parts + "labeled":                    `{"metadata": {"labels": {"freehold.dev/required-by": "mine"}}}`,
		parts + "exempt":                     `{"metadata": {"labels": {"freehold.dev/required-by": "none"}}}`,
		parts + "child":                      object("child", "a.test/v1 Part root"),
		parts + "cycle":                      object("cycle", "a.test/v1 Part cycle"),

		"/apis/apps/v1/namespaces/a/replicasets/operator-1": object("operator-1", "apps/v1 Deployment operator"),

		"/api/v1/pods?" + query:            `{"metadata": {"continue": "2"}, "items": [` + object("replica", "apps/v1 ReplicaSet operator-1") + `]}`,
		"/api/v1/pods?continue=2&" + query: `{"items": [` + object("static", "v1 Node ash") + "," + object("indirect", "a.test/v1 Part child") + `]}`,
	})
	p.owners[keyOf(addon.Ref{APIVersion: "a.test/v1", Kind: "Part", Namespace: "a", Name: "foreign"})] = owner{addon: "other"}
	got := operandsOf(t, p,
		addon.Ref{APIVersion: "a.test/v2", Kind: "Part", Namespace: "a", Name: "root"},
		addon.Ref{APIVersion: "a.test/v1", Kind: "Part", Namespace: "a", Name: "exempt"},
		addon.Ref{APIVersion: "a.test/v1", Kind: "Part", Namespace: "b", Name: "foreign"},
		addon.Ref{APIVersion: "apps/v1", Kind: "Deployment", Namespace: "a", Name: "operator"},
		addon.Ref{APIVersion: "rbac.authorization.k8s.io/v1", Kind: "ClusterRole", Name: "operator"},
	)
	want := map[string]string{
		"of-a-resource":      "Part root owns it",
		"of-an-old-version":  "Part root owns it",
		"indirect":           "Part root owns it",
		"of-a-cluster-role":  "ClusterRole operator owns it",
		"of-a-replica":       "Deployment operator owns it",
		"of-the-operator":    "Deployment operator owns it",
		"labeled":            "it or an owner has the label " + cloudv1.LabelRequiredBy,
		"with-labeled-pods":  "it or an owner has the label " + cloudv1.LabelRequiredBy,
		"of-a-labeled-owner": "it or an owner has the label " + cloudv1.LabelRequiredBy,
	}
	if !maps.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestOperatorHasItsNamespace(t *testing.T) {
	p := scanningPass(t, map[string][]string{"daemonsets": {
		`{"metadata": {"namespace": "storage", "name": "plugin"}}`,
		`{"metadata": {"namespace": "storage", "name": "obsolete", "labels": {"freehold.dev/addon": "mine"}}}`,
		`{"metadata": {"namespace": "storage", "name": "exempt", "labels": {"freehold.dev/required-by": "none"}}}`,
		`{"metadata": {"namespace": "kube-system", "name": "kube-proxy"}}`,
		`{"metadata": {"namespace": "shop", "name": "web"}}`,
	}, "pods": {`{"metadata": {"namespace": "storage", "name": "debug"}, "status": {"phase": "Failed"}}`}}, map[string]string{})
	got := operandsOf(t, p,
		addon.Ref{APIVersion: "apiextensions.k8s.io/v1", Kind: "CustomResourceDefinition"},
		addon.Ref{APIVersion: "rbac.authorization.k8s.io/v1", Kind: "RoleBinding", Namespace: "shop"},
		addon.Ref{APIVersion: "apps/v1", Kind: "Deployment", Namespace: "storage"},
		addon.Ref{APIVersion: "apps/v1", Kind: "Deployment", Namespace: "kube-system"},
	)
	if len(got) != 1 || got["plugin"] == "" {
		t.Errorf("got %q, want only the plugin", got)
	}
}

func TestRewrittenOperandDoesNotDegradeAnAddon(t *testing.T) {
	for _, c := range []struct {
		available int
		confirmed bool
		want      string
	}{
		{available: 1, confirmed: true},
		{available: 1, want: unobservedUpdate},
		{available: 0, confirmed: true, want: "0 of 1 pods"},
	} {
		deployment := fmt.Sprintf(`{"metadata": {"generation": 2, "labels": {"freehold.dev/required-by": "mine"}},
			"status": {"observedGeneration": 1, "availableReplicas": %d}}`, c.available)
		p := scanningPass(t, map[string][]string{"deployments": {deployment}}, map[string]string{})
		p.inSpec = map[string]bool{"mine": true}
		p.confirmed = map[string]bool{"mine": c.confirmed}
		got := errorText(p.checkOperands(t.Context(), &release{name: "mine"}))
		if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestWorkloadWithUnknownOwnersCounts(t *testing.T) {
	responses := map[string]string{"/apis/a.test/v1": `{"resources": [{"name": "parts", "kind": "Part"}]}`}
	for i := range maxAncestors {
		responses[fmt.Sprint("/apis/a.test/v1/parts/", i)] = object("", fmt.Sprint("a.test/v1 Part ", i+1))
	}
	p := scanningPass(t, map[string][]string{"deployments": {object("unreadable", "unavailable.test/v1 Part x"), object("deep", "a.test/v1 Part 0")}}, responses)
	got := operandsOf(t, p)
	if !strings.Contains(got["unreadable"], "read owners of kind Part") || !strings.Contains(got["deep"], "more than 8") {
		t.Errorf("got %q, want both Deployments", got)
	}
	if p.scans[operandCollections[0]].watch != nil {
		t.Error("the scan has a watch, so the owners would not be read again")
	}
}

func TestScanIsRepeatedAfterAChangeAndAPause(t *testing.T) {
	p := scanningPass(t, map[string][]string{"pods": slices.Repeat([]string{"{}"}, 2*objectsPerInterval)}, map[string]string{})
	s := p.scan(t.Context(), longRunningPods)
	pathtest.Must(t, s.err)
	repeated := func() bool {
		p.expire(false)
		return p.scan(t.Context(), longRunningPods) != s
	}
	s.watch = &watch{stop: s.watch.stop} // The test's server ends all watches.
	s.watch.stale.Store(true)
	if delay := p.untilRescan().Round(time.Hour); delay != 3*time.Hour || repeated() {
		t.Errorf("the scan is repeated at once or in %v, want three probe intervals", delay)
	}
	s.keepUntil = s.startedAt
	s.watch.stale.Store(false)
	if p.untilRescan() != 0 || repeated() {
		t.Error("the scan is repeated without a change")
	}
	s.watch.stale.Store(true)
	if !repeated() {
		t.Error("the scan was not repeated after a change and a pause")
	}
}

func TestScansAreBounded(t *testing.T) {
	p := scanningPass(t, map[string][]string{"deployments": slices.Repeat([]string{"{}"}, maxItems), "pods": {"{}"}}, map[string]string{})
	if _, err := p.findOperands(t.Context(), &release{name: "mine"}); !strings.Contains(errorText(err), "more than 10000 workloads") {
		t.Errorf("got %v, want an error about the limit", err)
	}
}

func TestInvolvesOperator(t *testing.T) {
	binding := addon.Ref{APIVersion: "rbac.authorization.k8s.io/v1", Kind: "RoleBinding"}
	p := &pass{inSpec: map[string]bool{"web": true, "rook": true}}
	for _, c := range []struct {
		name   string
		object addon.Ref
		want   bool
	}{
		{"web", addon.Ref{APIVersion: "apps/v1", Kind: "Deployment"}, false},
		{"database", addon.Ref{APIVersion: "a.test/v1", Kind: "Database"}, true},
		{"rook", binding, true},
		{"cilium", binding, false},
	} {
		if got := p.involvesOperator(&release{name: c.name, Entries: []addon.Entry{{Ref: c.object}}}); got != c.want {
			t.Errorf("%s: got %t", c.name, got)
		}
	}
}

func TestOperatorsGetTimeToAct(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		database := &release{name: "database", Spec: "a", Entries: []addon.Entry{{APIVersion: "a.test/v1", Kind: "Database"}}}
		operator := &release{name: "operator", Spec: "b", StartedAt: time.Now()}
		scans := map[collection]*scan{}
		for _, c := range operandCollections {
			scans[c] = &scan{startedAt: time.Now(), watch: &watch{}}
		}
		p := &pass{
			session: &session{cache: &cache{releases: map[string]*release{}, scans: scans}, healthySince: map[string]time.Time{}, settled: map[string]bool{}},
			inSpec:  map[string]bool{database.name: true},
			timing:  cluster.Timing{ProbeInterval: 10 * time.Second},
		}
		for _, step := range []struct {
			name    string
			change  func()
			healthy bool
		}{
			{"without operators", func() {}, true},
			{"with them", func() {
				p.hasOperators = true
				clear(p.settled)
			}, false},
			{"almost settled", func() { <-time.After(9 * time.Second) }, false},
			{"while a change has not been scanned", func() {
				scans[longRunningPods].watch.stale.Store(true)
				<-time.After(time.Second)
			}, false},
			{"after a problem in that scan", func() {
				scans[longRunningPods].watch.stale.Store(false)
				delete(p.healthySince, database.name)
			}, false},
			{"while another add-on is installed", func() {
				<-time.After(10 * time.Second)
				p.releases[operator.name] = operator
			}, false},
			{"once that is healthy", func() { p.healthySince[operator.name] = time.Now() }, false},
			{"once that has settled", func() { <-time.After(10 * time.Second) }, true},
			{"after a later problem", func() { clear(p.healthySince) }, true},
			{"after a boot", func() { p.forgetPastBoots([]string{"new"}) }, false},
			{"once the other add-on has failed", func() { <-time.After(progressDeadline) }, true},
			{"confirmed before the server restarted", func() {
				p.forgetPastBoots(nil)
				p.confirmed = map[string]bool{database.name: true}
			}, true},
		} {
			step.change()
			p.allPodsConfirmed = true
			err := p.checkAddon(t.Context(), database, nil, p.healthySince[database.name])
			want := cloudv1.AddonProgressing
			if step.healthy {
				want = cloudv1.AddonHealthy
			}
			if got := (progress{release: database, err: redactValues(err, cloudv1.Addon{})}).status(time.Now()); got.State != want {
				t.Errorf("%s: got %+v, want %s", step.name, got, want)
			}
		}
	})
}
