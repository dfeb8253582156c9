package api_test

import (
	"crypto/sha256"
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	hubv1 "freehold.dev/freehold/api/hub"
)

func TestPublishConfigVersion(t *testing.T) {
	fx := newFixture(t)
	const content = "input:\n  <b>: \"x & y\"\n"
	body := object{"engine": "benthos", "content": content, "description": "first"}
	a := fx.post("/config-versions", body).Want(201)
	digest := fmt.Sprintf("sha256:%x", sha256.Sum256([]byte(content)))
	if diff := cmp.Diff(object{"config_version": "cfg-1", "digest": digest, "engine": "benthos"}, a.Object()); diff != "" || a.Header.Get("Location") != "/api/v1/config-versions/cfg-1" {
		t.Errorf("%s %v", diff, a.Header)
	}
	again := fx.post("/config-versions", object{"engine": "benthos", "content": content}).Want(200)
	if again.Text("config_version") != "cfg-1" {
		t.Errorf("%s", again.Body)
	}
	// The same content for another engine is a new version.
	fx.post("/config-versions", object{"engine": "process", "content": content}).Want(201)
	got := fx.get("/config-versions/cfg-1").Want(200)
	if got.Text("content") != content || got.Text("description") != "first" || got.Text("principal") != "edit-user" || got.Field("size") != float64(len(content)) || got.Text("created_at") == "" {
		t.Errorf("%s", got.Body)
	}
	list := fx.get("/config-versions").Want(200)
	if diff := cmp.Diff([]string{"cfg-2", "cfg-1"}, list.Column("config_version")); diff != "" || strings.Contains(string(list.Body), `"content"`) {
		t.Errorf("%s %s", diff, list.Body)
	}
	if diff := cmp.Diff([]string{"cfg-1"}, fx.get("/config-versions?engine=benthos").Column("config_version")); diff != "" {
		t.Error(diff)
	}
	if diff := cmp.Diff([]string{"cfg-1"}, fx.get("/config-versions?page_size=1&page=2").Column("config_version")); diff != "" {
		t.Error(diff)
	}
	fx.get("/config-versions?engine=none").WantHubError(422, "validation_failed", "engine")
	fx.get("/config-versions/cfg-3").WantHubError(404, "not_found")
}

func TestConfigVersionValidation(t *testing.T) {
	fx := newFixture(t)
	body := object{"engine": "benthos", "content": "a: bad"}
	want := []any{object{"line": 2.0, "column": 3.0, "message": "bad is not recognized"}, object{"line": 4.0, "column": 1.0, "message": "worse"}}
	a := fx.post("/config-versions", body).WantHubError(422, "validation_failed")
	if diff := cmp.Diff(any(want), a.Field("details.lints")); diff != "" || !strings.Contains(a.Text("message"), "line 2, column 3") {
		t.Errorf("%s %s", diff, a.Body)
	}
	v := fx.send("view", "POST", "/config-versions/validate", body).Want(200)
	if diff := cmp.Diff(object{"valid": false, "lints": want}, v.Object()); diff != "" {
		t.Error(diff)
	}
	if diff := cmp.Diff(object{"valid": true, "lints": []any{}}, fx.post("/config-versions/validate", object{"engine": "process", "content": "ok"}).Want(200).Object()); diff != "" {
		t.Error(diff)
	}
	for _, path := range []string{"/config-versions", "/config-versions/validate"} {
		fx.post(path, object{"engine": "process", "content": "broken"}).WantHubError(500, "internal")
		fx.post(path, object{}).WantHubError(422, "validation_failed", "engine", "content")
		fx.post(path, object{"engine": "x", "content": "y", "description": strings.Repeat("d", 1025)}).WantHubError(422, "validation_failed", "engine", "description")
		fx.post(path, object{"engine": "process", "content": strings.Repeat("x", hubv1.MaxConfigSize+1)}).WantHubError(422, "validation_failed", "content")
		fx.post(path, object{"engine": "process", "content": 1}).WantHubError(400, "bad_request", "content")
		fx.post(path, object{"engine": "process", "content": strings.Repeat("\"", 4*hubv1.MaxConfigSize)}).WantHubError(413, "payload_too_large")
	}
	fx.post("/config-versions", object{"engine": "process", "content": strings.Repeat("\x01", hubv1.MaxConfigSize)}).Want(201)
	if n := fx.get("/config-versions").Field("total"); n != 1.0 {
		t.Errorf("%v versions", n)
	}
}

func TestConfigWarnings(t *testing.T) {
	fx := newFixture(t)
	body := object{"engine": "bento", "content": "risky"}
	want := []any{object{"line": 1.0, "column": 2.0, "message": "risky is ignored", "warning": true}}
	v := fx.post("/config-versions/validate", body).Want(200)
	if diff := cmp.Diff([]any{true, []any{}, want}, []any{v.Field("valid"), v.Field("lints"), v.Field("warnings")}); diff != "" {
		t.Error(diff)
	}
	for _, status := range []int{201, 200} {
		a := fx.post("/config-versions", body).Want(status)
		if diff := cmp.Diff(want, a.Field("warnings")); diff != "" || a.Text("engine") != "benthos" {
			t.Errorf("engine %s: %s", a.Text("engine"), diff)
		}
		body["engine"] = "benthos"
	}
	if n := fx.get("/config-versions?engine=bento").Field("total"); n != 1.0 {
		t.Errorf("%v config versions", n)
	}
}

func TestListComponents(t *testing.T) {
	fx := newFixture(t)
	for query, want := range map[string]string{"": "file kafka drop", "type=input&page_size=1&page=2": "kafka", "page=9": ""} {
		if got := strings.Join(fx.get("/components?"+query).Want(200).Column("name"), " "); got != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
	fx.get("/components?type=none").WantHubError(400, "bad_request")
}
