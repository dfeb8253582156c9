package addons

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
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
	k := serveObjects(t, map[string]string{
		"/apis/a.test/v1":            `{"resources": [{"name": "parts", "kind": "Part", "namespaced": true}]}`,
		"/apis/gone.test/v1":         `{}`,
		parts + "child":              object("child", "a.test/v1", "root"),
		parts + "cycle":              object("cycle", "a.test/v1", "cycle"),
		apps + "deployments?" + all:  `{"items": [` + object("direct", "a.test/v1", "root") + `]}`,
		apps + "statefulsets?" + all: `{"items": [` + object("in-a-cycle", "a.test/v1", "cycle") + `]}`,
		apps + "daemonsets?" + all:   `{"items": [` + object("orphan", "gone.test/v1", "gone") + `]}`,
		pods + query:                 `{"metadata": {"continue": "2"}, "items": [` + object("replica", "apps/v1", "direct") + `]}`,
		pods + "continue=2&" + query: `{"items": [` + object("indirect", "a.test/v1", "child") + `]}`,
	})
	root := located{Ref: addon.Ref{APIVersion: "a.test/v1", Kind: "Part", Namespace: "a", Name: "root"}, live: &observed{uid: "root"}}
	operands, err := k.findOperands(t.Context(), []member{{located: root}})
	pathtest.Must(t, err)
	var got []string
	for _, o := range operands {
		got = append(got, o.String())
	}
	if want := []string{"Deployment a/direct", "Pod a/indirect"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestOperatorsGetTimeToAct(t *testing.T) {
	for ref, waits := range map[addon.Ref]bool{
		{APIVersion: "a.test/v1", Kind: "Part"}:                                   true,
		{APIVersion: "apiextensions.k8s.io/v1", Kind: "CustomResourceDefinition"}: true,
		{APIVersion: "apps/v1", Kind: "Deployment"}:                               false,
	} {
		synctest.Test(t, func(t *testing.T) {
			since := time.Now()
			p := &pass{session: &session{nextScan: since.Add(time.Hour)}, timing: cluster.Timing{ProbeInterval: time.Second}}
			members := []member{{located: located{Ref: ref}}}
			if err := p.awaitOperators(members, since); (err != nil) != waits || p.nextScan.IsZero() != waits {
				t.Errorf("%s: got %v and the next scan at %s, want a wait = %t", ref, err, p.nextScan, waits)
			}
			time.Sleep(time.Second)
			pathtest.Must(t, p.awaitOperators(members, since))
		})
	}
}
