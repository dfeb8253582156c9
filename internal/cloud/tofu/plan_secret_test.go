package tofu

import (
	"strings"
	"testing"
)

func TestPlanRedactsSensitiveResource(t *testing.T) {
	for _, mark := range []string{`"before_sensitive":true`, `"after_sensitive":true`, `"after_sensitive":[true]`, `"before_sensitive":{"a":{"b":[{"c":true}]}}`} {
		plan := `{"format_version":"1.2","resource_changes":[{"address":"x.a","mode":"managed","change":{"actions":["update"],
			"before":{"a":{"b":[{"c":"hunter2"}]}},"after":{"a":{"b":[{"c":"hunter3"}]}},` + mark + `}}]}`
		c := readPlan(t, plan).changes(Guard{}, redactor{})
		if len(c) != 1 || len(c[0].Attributes) != 1 || strings.Contains(c[0].Attributes[0].Before+c[0].Attributes[0].After, "hunter") {
			t.Errorf("%s: %+v", mark, c)
		}
	}
}
