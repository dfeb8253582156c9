package api_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"reflect"
	"regexp"
	"strconv"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/api"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/apitest"
)

const guidePath = "../../../docs/reference/metal-api.md"

// example is one block of the guide: a request, a response or a test directive.
type example struct {
	line   string // request or status line
	header []string
	body   string
	test   string
}

var blocks = regexp.MustCompile("(?ms)^```http\n(.*?)\n```$|^<!-- test: (.*?) -->$")

func guide(t *testing.T) (examples []example) {
	t.Helper()
	data, err := os.ReadFile(guidePath)
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range blocks.FindAllStringSubmatch(string(data), -1) {
		head, body, _ := strings.Cut(m[1], "\n\n")
		lines := strings.Split(head, "\n")
		e := example{line: lines[0], body: body, test: m[2]}
		for _, l := range lines[1:] {
			name, value, ok := strings.Cut(l, ": ")
			if !ok {
				t.Fatalf("malformed header %q", l)
			}
			e.header = append(e.header, name, value)
		}
		examples = append(examples, e)
	}
	return examples
}

// TestGuideExamples sends the guide's requests in order and checks the documented responses.
func TestGuideExamples(t *testing.T) {
	r := newFixture(t)
	covered := map[string]bool{}
	client, base := "atlas", r.atlas
	examples := guide(t)
	for i := 0; i < len(examples); i++ {
		switch request := examples[i]; request.test {
		case "":
			method, path, _ := strings.Cut(request.line, " ")
			covered[route(method, path)] = true
			i++
			if i == len(examples) || examples[i].test != "" {
				t.Fatalf("%s has no response", request.line)
			}
			compare(t, request.line, r.perform(client, base, method, path, request), examples[i])
		case "web-1 runs":
			r.guest.applies = true
			r.observe("web-1", func(rec *vm.Record) {
				started := noon
				rec.Status.State, rec.Status.Phase, rec.Status.Generation, rec.Status.StartedAt = metalv1.StateRunning, metalv1.PhaseReady, 1, &started
				rec.Status.Addresses, rec.Status.DiskUsedMiB = []string{"10.64.0.5", "fd00:64::5"}, 180
				rec.Status.Checkpoint.Network = &network.GuestConfig{}
			})
		case "web-1 ignores updates":
			r.guest.applies = false
		case "web-1 is gone":
			r.finalize("web-1")
		case "port 9001":
			client, base = "node", r.coord
			r.createWithDisk("web-2")
		case "port 9000":
			client, base = "atlas", r.atlas
		case "as host-1":
			client, base = "node", r.coord
		case "app-1 exists":
			r.createWithDisk("app-1")
		case "app-2 is stopped":
			r.createWithDisk("app-2")
			r.observe("app-2", func(rec *vm.Record) { rec.Spec.Power = metalv1.PowerStopped })
		case "the host of app-3 is lost":
			r.leaveRecord("app-3")
		case "m-1 is ready":
			r.createWithDisk("db-1")
			r.setStep("m-1", migration.StepReady)
		case "web-2 has stopped":
			r.observe("web-2", func(rec *vm.Record) { rec.Status.Checkpoint.HoldApplied = true })
		default:
			t.Fatalf("unknown test directive %q", request.test)
		}
	}
	config := api.Config{AtlasName: "atlas", Logger: discard()}
	for name, server := range map[string]*api.Server{"9000": api.New(config, api.Dependencies{}), "9001": api.NewCoordination(config, api.Dependencies{})} {
		data, err := server.Document()
		if err != nil {
			t.Fatal(err)
		}
		var doc struct{ Paths map[string]map[string]any }
		if err := json.Unmarshal(data, &doc); err != nil {
			t.Fatal(err)
		}
		for path, methods := range doc.Paths {
			for method := range methods {
				if want := strings.ToUpper(method) + " " + path; !covered[want] {
					t.Errorf("the guide has no example of %s on %s", want, name)
				}
			}
		}
	}
}

var ids = regexp.MustCompile(`/(vms|volumes|snapshots|migrations)/[^/]+`)

// route returns a request's method and OpenAPI path template.
func route(method, path string) string {
	path, _, _ = strings.Cut(path, "?")
	for collection, name := range map[string]string{
		"restore-points": "restore_point", "restores": "restore", "exports": "export", "disks": "disk", "files": "file",
		"storage-pools": "pool", "keys": "namespace",
	} {
		path = regexp.MustCompile("/"+collection+"/[^/]+").ReplaceAllString(path, "/"+collection+"/{"+name+"}")
	}
	return method + " " + ids.ReplaceAllString(path, "/$1/{id}")
}

func (r *fixture) perform(client, base, method, path string, e example) *apitest.Response {
	r.t.Helper()
	for i := 0; i < len(e.header); i += 2 {
		if e.header[i] == "Upgrade" {
			r.trust() // the guide's sync has replaced the keys
			conn, rejected := r.dial(path, r.consoleToken("web-1", metalv1.ConsoleTTY))
			if rejected != nil {
				return rejected
			}
			_ = conn.CloseNow()
			return &apitest.Response{T: r.t, Request: e.line, Status: http.StatusSwitchingProtocols}
		}
	}
	var body any
	if e.body != "" {
		body = e.body
	}
	return r.as(client, base).Do(method, path, body, e.header...)
}

func compare(t *testing.T, what string, got *apitest.Response, want example) {
	t.Helper()
	status, text, _ := strings.Cut(want.line, " ")
	if n, err := strconv.Atoi(status); err != nil || http.StatusText(n) != text {
		t.Errorf("%s: malformed status line %q", what, want.line)
	}
	if fmt.Sprint(got.Status) != status {
		t.Errorf("%s: status %d, the guide says %s: %s", what, got.Status, status, got.Body)
		return
	}
	for i := 0; i < len(want.header); i += 2 {
		if v := got.Header.Get(want.header[i]); v != want.header[i+1] {
			t.Errorf("%s: %s is %q, the guide says %q", what, want.header[i], v, want.header[i+1])
		}
	}
	switch want.body {
	case "…":
		return
	case "":
		if len(got.Body) > 0 {
			t.Errorf("%s: the guide shows no body, got %s", what, got.Body)
		}
		return
	}
	var shown any
	if err := json.Unmarshal([]byte(want.body), &shown); err != nil {
		t.Fatalf("%s: parse the guide's response: %v", what, err)
	}
	for _, diff := range differences("", shown, any(got.Object())) {
		t.Errorf("%s: %s", what, diff)
	}
}

// differences compares documented JSON with a response. An object with a "…" key is partial.
func differences(at string, shown, got any) (diffs []string) {
	switch s := shown.(type) {
	case object:
		g, ok := got.(object)
		if !ok {
			return []string{fmt.Sprintf("%s is %v, the guide shows an object", at, got)}
		}
		_, partial := s["…"]
		for name, v := range s {
			if name == "…" {
				continue
			}
			if _, ok := g[name]; !ok {
				diffs = append(diffs, fmt.Sprintf("%s.%s is missing from the response", at, name))
				continue
			}
			diffs = append(diffs, differences(at+"."+name, v, g[name])...)
		}
		for name, v := range g {
			if _, ok := s[name]; !ok && !partial {
				diffs = append(diffs, fmt.Sprintf("%s.%s is not in the guide: %v", at, name, v))
			}
		}
		return diffs
	case []any:
		g, ok := got.([]any)
		if !ok || len(g) != len(s) {
			return []string{fmt.Sprintf("%s is %v, the guide shows %v", at, got, shown)}
		}
		for i := range s {
			diffs = append(diffs, differences(fmt.Sprintf("%s[%d]", at, i), s[i], g[i])...)
		}
		return diffs
	}
	if !reflect.DeepEqual(shown, got) {
		return []string{fmt.Sprintf("%s is %v, the guide shows %v", at, got, shown)}
	}
	return nil
}
