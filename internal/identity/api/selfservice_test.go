package api_test

import (
	"strings"
	"testing"
)

func TestChangeOwnPassword(t *testing.T) {
	f := newFixture(t)
	session, other := f.login("view"), f.login("view")
	token := f.want(201, call{method: "POST", path: "/api/v1/auth/tokens", token: session, body: `{}`})["token"].(string)
	change := func(status int, current, password string) map[string]any {
		t.Helper()
		return f.want(status, call{method: "POST", path: "/api/v1/auth/password", token: session,
			body: `{"currentPassword":"` + current + `","newPassword":"` + password + `"}`})
	}
	for _, bad := range []string{"", strings.Repeat("x", 73)} {
		if field := cause(change(400, "pw-view", bad)); field != "newPassword" {
			t.Errorf("the error names %q", field)
		}
	}
	change(403, "pw-admin", "new")
	f.want(200, call{method: "GET", path: "/api/v1/auth/whoami", token: other})

	change(204, "pw-view", "new")
	f.want(401, call{method: "GET", path: "/api/v1/auth/whoami", token: other})
	f.want(200, call{method: "GET", path: "/api/v1/auth/whoami", token: session})
	f.want(200, call{method: "GET", path: "/api/v1/auth/whoami", token: token})
	f.want(401, call{method: "POST", path: "/api/v1/auth/login", body: `{"username":"view","password":"pw-view"}`})
	if login := f.want(200, call{method: "POST", path: "/api/v1/auth/login", body: `{"username":"view","password":"new"}`}); login["role"] != "view" {
		t.Errorf("login: %v", login)
	}

	// A stolen session must not allow unlimited guesses.
	for range 5 {
		change(403, "guess", "stolen")
	}
	change(429, "new", "stolen")
}

func TestOwnTokens(t *testing.T) {
	f := newFixture(t)
	view, edit := f.login("view"), f.login("edit")
	const own = "/api/v1/auth/tokens"
	token := f.want(201, call{method: "POST", path: own, token: view, body: `{"metadata":{"name":"ci"}}`})["token"].(string)
	if me := f.want(200, call{method: "GET", path: "/api/v1/auth/whoami", token: token}); me["user"] != "view" || me["role"] != "view" {
		t.Errorf("whoami: %v", me)
	}
	if list := f.want(200, call{method: "GET", path: own, token: token}); list["total"] != 1.0 {
		t.Errorf("own tokens: %v", list)
	}
	if spec := f.want(200, call{method: "GET", path: own + "/ci", token: view})["spec"].(map[string]any); len(spec) != 1 {
		t.Errorf("the spec shows more than the expiry: %v", spec)
	}

	f.want(403, call{method: "POST", path: own, token: token, body: `{}`})
	f.want(400, call{method: "POST", path: own, token: view, body: `{"metadata":{"labels":{"rezuscloud.io/user":"admin"}}}`})
	f.want(400, call{method: "POST", path: own, token: view, body: `{"metadata":{"name":"../admin/ci"}}`})
	f.want(403, call{method: "POST", path: "/api/v1/users/view/tokens", token: view, body: `{}`})
	if list := f.want(200, call{method: "GET", path: own, token: edit}); list["total"] != 0.0 {
		t.Errorf("another user's tokens: %v", list)
	}
	f.want(404, call{method: "DELETE", path: own + "/ci", token: edit})
	f.want(404, call{method: "DELETE", path: own + "/..%2Fview%2Fci", token: edit})

	f.want(200, call{method: "DELETE", path: own + "/ci?dryRun=true", token: token})
	f.want(200, call{method: "DELETE", path: own + "/ci", token: token})
	f.want(401, call{method: "GET", path: "/api/v1/auth/whoami", token: token})
}
