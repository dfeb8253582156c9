package nodeconfig_test

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/agent/nodeconfig"
)

func TestParse(t *testing.T) {
	c, lints := nodeconfig.Parse(`
labels: {site: berlin}
limits: {cpu: 500m, memory: 256Mi}
secrets: {directory: /etc/freehold/secrets, environment: false}
log_level: debug
`)
	if len(lints) > 0 {
		t.Fatal(lints)
	}
	if l := c.EngineLimits(); l.CPUMillicores != 500 || l.MemoryMiB != 256 {
		t.Errorf("limits: %+v", l)
	}
	if level, given := c.LogLevel.Level(); !given || level != slog.LevelDebug {
		t.Errorf("level: %v %v", level, given)
	}
	if c.Labels["site"] != "berlin" || c.Secrets.Dir != "/etc/freehold/secrets" || c.Secrets.Environment == nil || *c.Secrets.Environment {
		t.Errorf("%+v", c)
	}
}

func TestParseErrors(t *testing.T) {
	for content, want := range map[string]struct {
		line int
		text string
	}{
		"labels:\n  a b: c\n":                 {2, "invalid label key"},
		"log_level: loud\n":                   {1, "log_level"},
		"secrets:\n  directory: here\n":       {2, "absolute"},
		"secrets:\n  folder: /etc\n":          {2, `unknown field "folder"`},
		"limits:\n  cpu: 1\n  memory: many\n": {3, "memory"},
		"log_level: info\nlevel: info\n":      {2, "level"},
	} {
		_, lints := nodeconfig.Parse(content)
		if len(lints) != 1 || lints[0].Line != want.line || !strings.Contains(lints[0].Message, want.text) {
			t.Errorf("%q: %+v", content, lints)
		}
	}
}

func TestVariables(t *testing.T) {
	environment := func(name string) (string, bool) { return "from the environment", name != "MISSING" }
	const variables = "variables: {SITE: berlin, PORT: 0080, EMPTY: '', TLS: true}\n"
	for _, tc := range []struct {
		content, name, want string
		defined             bool
	}{
		{variables, "SITE", "berlin", true},
		{variables, "PORT", "0080", true},
		{variables, "TLS", "true", true},
		{variables, "EMPTY", "", true},
		{variables, "OTHER", "from the environment", true},
		{variables, "FREEHOLD_SECRET_DB", "", false},
		{variables + "variables_from_environment: false", "OTHER", "", false},
		{variables + "variables_from_environment: false", "SITE", "berlin", true},
	} {
		c, lints := nodeconfig.Parse(tc.content)
		if got, defined := c.Variable(tc.name, environment); len(lints) > 0 || got != tc.want || defined != tc.defined {
			t.Errorf("%s in %q = %q, %v; lints: %v", tc.name, tc.content, got, defined, lints)
		}
	}
}

func TestInvalidVariables(t *testing.T) {
	repeated := func(n, size int) (entries string) {
		for i := range n {
			entries += fmt.Sprintf("V%d: %s, ", i, strings.Repeat("x", size))
		}
		return entries
	}
	for entries, want := range map[string]string{
		"my-site: a":          `"my-site": a name has`,
		"1ST: a":              `"1ST": a name has`,
		"FREEHOLD_NODE: a":    "reserved",
		`A: "a\0"`:            "NUL",
		`A: "${secret:db}"`:   "cannot refer to a secret",
		"A: [a]":              "variables.A: must not be a list",
		"A: null":             "variables.A: must not be null",
		repeated(1, 32<<10+1): "at most 32 KiB",
		repeated(9, 30<<10):   "at most 256 KiB",
		repeated(1001, 1):     "at most 1000",
	} {
		if _, lints := nodeconfig.Parse("variables: {" + entries + "}"); len(lints) != 1 || !strings.Contains(lints[0].Message, want) {
			t.Errorf("%.40s: got %v, want %q", entries, lints, want)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add("labels: {a: b}\n")
	f.Add("log_level: [")
	f.Fuzz(func(t *testing.T, content string) {
		c, lints := nodeconfig.Parse(content)
		if l := c.EngineLimits(); len(lints) == 0 && (l.CPUMillicores < 0 || l.MemoryMiB < 0) {
			t.Errorf("%q: limits %+v", content, l)
		}
	})
}
