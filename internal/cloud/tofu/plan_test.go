package tofu

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

const replacement = `{"format_version":"1.2","resource_changes":[
	{"address":"vm.a","mode":"managed","index":"w-0","action_reason":"replace_because_cannot_update","change":{
		"actions":["delete","create"],
		"before":{"id":"17","size":"small","user_data":"hunter2","tags":{"a":"b"},"gone":1},
		"after":{"size":"large","user_data":"hunter3","tags":{"a":"b"},"gone":null},
		"after_unknown":{"id":true,"tags":{}},"before_sensitive":{"user_data":true},"after_sensitive":{"user_data":true}}},
	{"address":"vm.b","mode":"managed","change":{"actions":["create"],"before":null,"after":{"size":"small"}}},
	{"address":"vm.c","mode":"managed","change":{"actions":["no-op"],"before":{"id":"1"},"after":{"id":"1"}}},
	{"address":"data.x","mode":"data","change":{"actions":["read"]}}]}`

func readPlan(t *testing.T, text string) *Plan {
	t.Helper()
	p, err := ReadPlan([]byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func TestPlanChanges(t *testing.T) {
	want := []cloudv1.PlanChange{
		{
			Address: "vm.a", Action: "replace", Reason: "replace_because_cannot_update", Blocked: true,
			Attributes: []cloudv1.PlanAttribute{
				{Name: "gone", Before: "1"},
				{Name: "id", Before: `"17"`, After: unknownValue},
				{Name: "size", Before: `"small"`, After: `"large"`},
				{Name: "user_data", Before: secretValue, After: secretValue},
			},
		},
		{Address: "vm.b", Action: "create"},
	}
	if d := cmp.Diff(want, readPlan(t, replacement).changes(Guard{}, redactor{})); d != "" {
		t.Errorf("changes (-want +got):\n%s", d)
	}
	if c := readPlan(t, replacement).changes(Guard{Slots: []string{"w-0"}}, redactor{}); c[0].Blocked {
		t.Error("change to an allowed slot is blocked")
	}
}

func TestPlanID(t *testing.T) {
	id := readPlan(t, replacement).id("key", []byte("config"))
	// Approvals are stored, so the ID must not change between releases.
	if want := "e78bc35aedafe886"; id != want {
		t.Errorf("ID = %s, want %s", id, want)
	}
	for what, change := range map[string][2]string{
		"replaced machine": {`"id":"17"`, `"id":"18"`},
		"another action":   {`["delete","create"]`, `["delete"]`},
		"one more change":  {`["no-op"]`, `["update"]`},
		"another resource": {`"vm.a"`, `"vm.d"`},
	} {
		if readPlan(t, strings.Replace(replacement, change[0], change[1], 1)).id("key", []byte("config")) == id {
			t.Errorf("%s has the same id", what)
		}
	}
	if readPlan(t, replacement).id("key", []byte("other")) == id || readPlan(t, replacement).id("yek", []byte("config")) == id {
		t.Error("ID does not depend on the configuration and key")
	}
	// Other attributes may vary between plans.
	if readPlan(t, strings.Replace(replacement, `"hunter2"`, `"hunter4"`, 1)).id("key", []byte("config")) != id {
		t.Error("ID depends on a non-identity attribute")
	}
}
