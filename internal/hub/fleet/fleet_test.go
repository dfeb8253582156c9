package fleet

import (
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

func TestAgentLabelsNeverGainAValue(t *testing.T) {
	for _, tc := range []struct {
		selectors             []string // in order of precedence
		operator, agent, want string
	}{
		{[]string{"site=a"}, "site=a", "", "site=a"},
		{[]string{"site=a"}, "site=a", "site=b", "site=a"},
		{[]string{"site=a"}, "", "site=a", ""},
		{[]string{"site"}, "", "site=a", ""},
		{[]string{"site=a,db"}, "site=a", "db=1", ""},
		{[]string{"tier!=lab"}, "tier=lab", "tier=prod", ""},
		{[]string{"tier!=lab"}, "", "tier=lab", ""},
		{[]string{"site=a", "db"}, "db=1", "site=a", "db"},
		{[]string{"!old", "db"}, "db=1", "", "!old"},
		{[]string{"!old", "db"}, "db=1", "old=1", ""},
	} {
		var c catalog
		for _, selector := range tc.selectors {
			stored := &storedValue{Spec: hubv1.FleetValueSpec{Name: "password", Selector: selector}}
			stored.Name = selector
			e, err := newEntry(hubv1.KindSecret, stored)
			if err != nil {
				t.Fatal(err)
			}
			c.entries = append(c.entries, e)
		}
		var n hub.Node
		n.Labels, _ = labels.ConvertSelectorToLabelsMap(tc.operator)
		n.Status.AgentLabels, _ = labels.ConvertSelectorToLabelsMap(tc.agent)
		got := ""
		for _, w := range c.selectFor(&n).wanted() {
			got += w.Object
		}
		if got != tc.want {
			t.Errorf("%+v: got %q", tc, got)
		}
	}
}

func TestPlan(t *testing.T) {
	version := func(object, version string, at int64) []agentv1.ValueInfo {
		return []agentv1.ValueInfo{{Object: object, Version: version, SetAt: time.Unix(at, 0)}}
	}
	for name, tc := range map[string]struct {
		wanted                []agentv1.ValueInfo
		sent                  string
		set, remove, diverged int
	}{
		"current":                 {wanted: version("a", "held", 2)},
		"rotated":                 {wanted: version("a", "new", 3), sent: "held", set: 1},
		"an older object applies": {wanted: version("b", "old", 1), sent: "held", set: 1},
		"deleted":                 {sent: "held", remove: 1},
		"restored, older":         {wanted: version("a", "old", 1), sent: "old", diverged: 1},
		"restored, missing":       {diverged: 1},
		"restored, set again":     {wanted: version("a", "new", 3), set: 1},
		"restored, another set":   {wanted: version("b", "new", 3), diverged: 1},
	} {
		p := planFor(tc.wanted, &hub.Holdings{Held: []agentv1.HeldValue{{ValueInfo: version("a", "held", 2)[0]}}, Sent: []string{tc.sent}})
		if len(p.set) != tc.set || len(p.remove) != tc.remove || len(p.diverged) != tc.diverged {
			t.Errorf("%s: %+v", name, p)
		}
	}
}

func TestUses(t *testing.T) {
	for content, want := range map[string]hubv1.ValueKind{
		`a: x${secret:db}`:            hubv1.KindSecret,
		`a: ["${secret:db|url}"]`:     hubv1.KindSecret,
		`{"a": "secret(\"db\")"}`:     hubv1.KindSecret,
		`a: 'secret(name: "db")'`:     hubv1.KindSecret,
		"a: 1\n---\nb: ${secret:db}":  hubv1.KindSecret,
		`a: ${db:default}`:            hubv1.KindFleetVariable,
		`a: env("db")`:                hubv1.KindFleetVariable,
		`a: ${secret:db2} ${db2}`:     "",
		`a: db # ${secret:db}, ${db}`: "",
	} {
		for _, kind := range []hubv1.ValueKind{hubv1.KindSecret, hubv1.KindFleetVariable} {
			if got := uses(hubv1.EngineBenthos, content, agentv1.ValueKey{Kind: kind, Name: "db"}); got != (kind == want) {
				t.Errorf("%q uses the %s: %t", content, kind, got)
			}
		}
	}
}
