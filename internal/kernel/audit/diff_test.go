package audit

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestDiffRedactsStrings(t *testing.T) {
	for name, c := range map[string]struct{ from, to, want string }{
		"nothing":          {`{"a":1}`, `{"a": 1}`, `null`},
		"a number":         {`{"a":{"count":1}}`, `{"a":{"count":12345678901234567890}}`, `[{"path":"spec.a.count","from":1,"to":12345678901234567890}]`},
		"a boolean":        {`{}`, `{"on":false}`, `[{"path":"spec.on","to":false}]`},
		"versions":         {`{"talosVersion":"1","cni":{"version":"2"}}`, `{"talosVersion":"3","cni":{}}`, `[{"path":"spec.cni.version","from":"2"},{"path":"spec.talosVersion","from":"1","to":"3"}]`},
		"a string":         {`{"password":"one"}`, `{"password":"two"}`, `[{"path":"spec.password"}]`},
		"string to number": {`{"pin":"1234"}`, `{"pin":4}`, `[{"path":"spec.pin","to":4}]`},
		"in a list":        {`{"l":[{"p":"a","n":1},2]}`, `{"l":[{"p":"b","n":1},2]}`, `[{"path":"spec.l[0].p"}]`},
		"a longer list":    {`{"l":["a"]}`, `{"l":["a","b"]}`, `[{"path":"spec.l"}]`},
		"an object":        {`{"o":{"secret":"s"}}`, `{"o":"s"}`, `[{"path":"spec.o"}]`},
	} {
		d := &differ{}
		d.diffJSON("spec", json.RawMessage(c.from), json.RawMessage(c.to))
		got, err := json.Marshal(d.fields)
		if err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(c.want, string(got)); diff != "" {
			t.Errorf("%s: %s", name, diff)
		}
	}
}

func TestDiffIsBounded(t *testing.T) {
	from, to := map[string]string{}, map[string]string{}
	for i := range 1000 {
		from[fmt.Sprint(strings.Repeat("long", 100), i)] = "a"
		to[fmt.Sprint(strings.Repeat("name", 100), i)] = "a"
	}
	d := &differ{}
	d.diffStrings("metadata.labels", from, to)
	if len(d.fields) != maxFields || d.omitted != 2000-maxFields || len(d.fields[0].Path) > maxPath+len("…") {
		t.Errorf("%d fields, %d more, the first is %q", len(d.fields), d.omitted, d.fields[0].Path)
	}
}
