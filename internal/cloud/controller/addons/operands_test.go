package addons

import (
	"fmt"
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
			`{"metadata": {"namespace": "b", "name": "labeled", "labels": {"freehold.dev/required-by": "mine"}}}`,
			`{"metadata": {"namespace": "a", "name": "unowned"}}`,
		},
		"replicasets":  {object("operator-1", "apps/v1 Deployment operator")},
		"statefulsets": {object("in-a-cycle", "a.test/v1 Part cycle"), object("of-a-replica", "apps/v1 ReplicaSet operator-1")},
		"daemonsets":   {object("orphan", "gone.test/v1 Part gone"), object("of-the-operator", "apps/v1 Deployment operator")},
	}, map[string]string{
		"/apis/a.test/v1":                    `{"resources": [{"name": "parts", "kind": "Part", "namespaced": true}]}`,
		"/apis/apps/v1":                      `{"resources": [{"name": "replicasets", "kind": "ReplicaSet", "namespaced": true}]}`,
		"/apis/gone.test/v1":                 `{}`,
		"/apis/rbac.authorization.k8s.io/v1": `{}`,
		parts + "root":                       `{}`,
		parts + "foreign":                    `{}`,
		parts + "child":                      object("child", "a.test/v1 Part root"),
		parts + "cycle":                      object("cycle", "a.test/v1 Part cycle"),

		"/apis/apps/v1/namespaces/a/replicasets/operator-1": object("operator-1", "apps/v1 Deployment operator"),

		"/api/v1/pods?" + query:            `{"metadata": {"continue": "2"}, "items": [` + object("replica", "apps/v1 ReplicaSet operator-1") + `]}`,
		"/api/v1/pods?continue=2&" + query: `{"items": [` + object("indirect", "a.test/v1 Part child") + `]}`,
	})
	for ref, name := range map[addon.Ref]string{
		{APIVersion: "a.test/v2", Kind: "Part", Namespace: "a", Name: "root"}:               "mine",
		{APIVersion: "apps/v1", Kind: "Deployment", Namespace: "a", Name: "operator"}:       "mine",
		{APIVersion: "rbac.authorization.k8s.io/v1", Kind: "ClusterRole", Name: "operator"}: "mine",
		{APIVersion: "a.test/v1", Kind: "Part", Namespace: "b", Name: "foreign"}:            "mine",
		{APIVersion: "a.test/v1", Kind: "Part", Namespace: "a", Name: "foreign"}:            "other",
	} {
		p.owners[keyOf(ref)] = owner{addon: name}
	}
	operands, err := p.findOperands(t.Context(), "mine")
	pathtest.Must(t, err)
	var got []string
	for _, o := range operands {
		got = append(got, o.String())
	}
	want := []string{
		"Deployment a/of-a-resource", "Deployment a/of-a-cluster-role", "Deployment b/labeled",
		"StatefulSet a/of-a-replica", "DaemonSet a/of-the-operator", "Pod a/indirect",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestUnreadableOwnerMattersOnlyForAnUnhealthyWorkload(t *testing.T) {
	unhealthy := object("web", "unavailable.test/v1 Part x")
	healthy := strings.Replace(unhealthy, "{", `{"spec": {"replicas": 0},`, 1)

	p := scanningPass(t, map[string][]string{"deployments": {healthy}}, map[string]string{})
	_, err := p.findOperands(t.Context(), "mine")
	pathtest.Must(t, err)

	p = scanningPass(t, map[string][]string{"deployments": {unhealthy}}, map[string]string{})
	_, err = p.findOperands(t.Context(), "mine")
	if !strings.Contains(errorText(err), "cannot tell whether it owns Deployment a/web") {
		t.Errorf("got %v, want an error about the Deployment", err)
	}
	if p.scans[operandCollections[0]].watch != nil {
		t.Error("the owner is not read again until the Deployment changes")
	}
}

func TestLargeScansAreRepeatedLessOften(t *testing.T) {
	p := scanningPass(t, map[string][]string{"pods": slices.Repeat([]string{"{}"}, 2*objectsPerInterval)}, map[string]string{})
	s := p.scan(t.Context(), longRunningPods)
	pathtest.Must(t, s.err)
	s.watch.stale.Store(true)
	if got := p.untilRescan().Round(time.Hour); got != 3*time.Hour {
		t.Errorf("the scan is repeated in %v, want three probe intervals", got)
	}
	p.expire(false)
	if p.scan(t.Context(), longRunningPods) != s {
		t.Error("the scan was repeated during its pause")
	}
	s.keepUntil = s.startedAt
	p.expire(false)
	if p.scan(t.Context(), longRunningPods) == s {
		t.Error("the scan was not repeated after its pause")
	}
}

func TestInvolvesOperator(t *testing.T) {
	binding := addon.Ref{APIVersion: "rbac.authorization.k8s.io/v1", Kind: "RoleBinding"}
	p := &pass{builtinAddons: map[string]bool{"cilium": true}}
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
		database := &release{name: "database", Spec: "a", Entries: []addon.Entry{{Ref: addon.Ref{APIVersion: "a.test/v1", Kind: "Database"}}}}
		operator := &release{name: "operator", Spec: "b", StartedAt: time.Now()}
		scans := map[collection]*scan{}
		for _, c := range operandCollections {
			scans[c] = &scan{startedAt: time.Now(), watch: &watch{}}
		}
		p := &pass{
			session: &session{cache: &cache{releases: map[string]*release{}, scans: scans}, healthySince: map[string]time.Time{}},
			timing:  cluster.Timing{ProbeInterval: 10 * time.Second},
		}
		for _, step := range []struct {
			name    string
			change  func()
			healthy bool
		}{
			{"without operators", func() {}, true},
			{"with them", func() { p.hasOperators = true }, false},
			{"almost settled", func() { <-time.After(9 * time.Second) }, false},
			{"settled", func() { <-time.After(time.Second) }, true},
			{"while a change has not been scanned", func() { scans[longRunningPods].watch.stale.Store(true) }, false},
			{"once it has", func() { scans[longRunningPods].watch.stale.Store(false) }, true},
			{"while another add-on is installed", func() { p.releases[operator.name] = operator }, false},
			{"once that is healthy", func() { p.healthySince[operator.name] = time.Now() }, false},
			{"once that has settled", func() { <-time.After(10 * time.Second) }, true},
			{"once that is unhealthy again", func() { delete(p.healthySince, operator.name) }, false},
			{"once that has failed", func() { <-time.After(progressDeadline) }, true},
			{"after a boot", func() { p.forgetPastBoots([]string{"new"}) }, false},
			{"confirmed before the server restarted", func() { p.confirmed = map[string]bool{database.name: true} }, true},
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
