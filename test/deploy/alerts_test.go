//go:build integration

package deploy

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

const alerts = repository + "/deploy/prometheus"

func TestAlertRules(t *testing.T) {
	run(t, proctest.Tool(t, "promtool"), "check", "rules", "--lint-fatal", alerts+"/alerts.yaml", alerts+"/host-alerts.yaml")
	run(t, proctest.Tool(t, "promtool"), "test", "rules", alerts+"/alerts_test.yaml")
	rules := readFile(t, alerts, "alerts.yaml") + readFile(t, alerts, "host-alerts.yaml")
	for _, alert := range regexp.MustCompile(`alert: (\w+)`).FindAllStringSubmatch(rules, -1) {
		contains(t, readFile(t, alerts, "alerts_test.yaml"), alert[1])
		contains(t, readFile(t, repository, "docs/how-to/monitor-a-server.md"), alert[1])
	}
}

// TestAlertMetricsExist scrapes a server with Prometheus, configured as the how-to describes.
func TestAlertMetricsExist(t *testing.T) {
	dir, address := t.TempDir(), "127.0.0.1:"+services.Port(t)
	freehold := cli{command: []string{proctest.Binary(t, "freehold")}, home: t.TempDir()}
	passphrase := filepath.Join(t.TempDir(), "passphrase")
	check(t, os.WriteFile(passphrase, []byte(password), 0o600))
	server := exec.Command(freehold.command[0], "server", "--data", dir, "--listen", address,
		"--backup-interval", "6h", "--backup-passphrase-file", passphrase)
	server.Env = append(os.Environ(), "FREEHOLD_ADMIN_PASSWORD="+password)
	proctest.Start(t, server)
	freehold.login(t, "https://"+address, password)
	_, err := freehold.input(password, "create", "user", "prometheus", "--password-stdin")
	check(t, err)
	freehold.run(t, "create", "tenant", "unhealthy")

	rules := readFile(t, alerts, "alerts.yaml")
	config := strings.NewReplacer("/etc/prometheus", dir, "cloud.example.com:8080", address).Replace(example(t, "monitor-a-server", "scrape_configs:"))
	for name, content := range map[string]string{
		"prometheus.yaml":      config + "global: {scrape_interval: 1s}\n",
		"freehold-alerts.yaml": rules,
		"freehold.token":       freehold.run(t, "create", "token", "scrape", "--user", "prometheus"),
		"freehold-ca.crt":      readFile(t, dir, "tls.crt"),
	} {
		check(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
	}
	promtool, web := proctest.Tool(t, "promtool"), "127.0.0.1:"+services.Port(t)
	proctest.Start(t, exec.Command(filepath.Join(filepath.Dir(promtool), "prometheus"),
		"--config.file", dir+"/prometheus.yaml", "--storage.tsdb.path", t.TempDir(), "--web.listen-address", web))

	// Every metric, kind and component that a rule names must exist.
	selectors := map[string]bool{`up{job="freehold"} == 1`: true, `freehold_http_requests_total{class="5xx"}`: true}
	for _, name := range regexp.MustCompile(`freehold_\w+`).FindAllString(rules, -1) {
		selectors[name] = true
	}
	for _, matcher := range regexp.MustCompile(`(kind|health|component)=~?"([^"]+)"`).FindAllStringSubmatch(rules, -1) {
		for value := range strings.SplitSeq(matcher[2], "|") {
			selectors[fmt.Sprintf("{%s=%q}", matcher[1], value)] = true
		}
	}
	for selector := range selectors {
		wait.Until(t, "Prometheus has "+selector, func() (string, bool) {
			out, err := output(exec.Command(promtool, "query", "instant", "--format=json", "http://"+web, selector))
			var series []any
			return fmt.Sprint(out, err), json.Unmarshal([]byte(out), &series) == nil && len(series) > 0
		})
	}
}
