package daemon

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestMetricsSettings(t *testing.T) {
	file := func(content string) string {
		path := filepath.Join(t.TempDir(), "token")
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	const token = "sixteen-or-more-characters"
	for _, c := range []struct{ listen, file, token, err string }{
		{},
		{listen: "127.0.0.1:9003"},
		{listen: "[::1]:9003"},
		{listen: ":9003", file: file(token + "\n"), token: token},
		{listen: ":9003", err: "set --metrics-token-file"},
		{listen: "192.0.2.1:9003", err: "set --metrics-token-file"},
		{listen: "9003", err: "not a host:port"},
		{listen: ":9003", file: file("\n"), err: "at least 16"},
		{listen: ":9003", file: file(token + "\n" + token), err: "one line"},
		{listen: ":9003", file: "/missing", err: "--metrics-token-file: open"},
		{file: file(token), err: "requires --metrics-listen"},
	} {
		cfg := Config{MetricsListen: c.listen, MetricsTokenFile: c.file}
		got, err := cfg.metricsToken()
		if string(got) != c.token || (err == nil) != (c.err == "") || (err != nil && !strings.Contains(err.Error(), c.err)) {
			t.Errorf("%+v: got %q, %v", c, got, err)
		}
	}
}
