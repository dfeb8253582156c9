//go:build integration

package test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"
)

func TestServerLintsInChildProcess(t *testing.T) {
	t.Parallel()
	p := startServer(t, t.TempDir())
	request := func(mapping string) string {
		body, _ := json.Marshal(map[string]string{"engine": "benthos", "content": fmt.Sprintf("input: {generate: {mapping: %q}}\noutput: {drop: {}}", mapping)})
		return string(body)
	}
	hostile := request("root = " + strings.Repeat("if ", 340_000) + "1")
	// The garbage collector's timing decides which limit the recursion reaches first.
	refusal := regexp.MustCompile("exceeds the (stack|memory) limit")
	for path, status := range map[string]int{"/validate": http.StatusOK, "": http.StatusUnprocessableEntity} {
		if got := p.want(status, "POST", "/api/v1/config-versions"+path, hostile).json(); !refusal.MatchString(got) {
			t.Errorf("POST %s: %s", path, got)
		}
	}
	p.want(http.StatusCreated, "POST", "/api/v1/config-versions", request("root = 1"))
	if status := p.want(http.StatusOK, "GET", "/api/v1/status", "").json(); !strings.Contains(status, `"linter"`) {
		t.Errorf("status has no linter component: %s", status)
	}
}
