//go:build integration

package metal

import (
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
)

func TestMetricsAndLog(t *testing.T) {
	t.Parallel()
	token, file := newSecret("metrics"), filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte(token+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	r := newRegion(t)
	h := r.newHost("--metrics-listen", ":9003", "--metrics-token-file", file) // the host has its own namespace
	address := public(1)
	spec := h.spec(address)
	spec.Network.Firewall.Enabled = true
	spec.Network.Firewall.Ingress = rules{{Protocol: "any", Prefixes: []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0")}}}
	spec.Network.Firewall.Egress = rules{{Protocol: "any", Prefixes: []netip.Prefix{netip.PrefixFrom(h.address, 32)}}}
	h.create("web", spec)
	h.waitConverged("web")

	scraper := apitest.Client{T: t, URL: "http://" + h.address.String() + ":9003", HTTP: r.outside.client()}
	scraper.Do(http.MethodGet, "/metrics", nil).Want(http.StatusUnauthorized)
	scraper.Token = token + "x"
	scraper.Do(http.MethodGet, "/metrics", nil).Want(http.StatusUnauthorized)
	scraper.Token = token
	scraper.Do(http.MethodGet, "/v1/vms", nil).Want(http.StatusNotFound)
	metrics := string(scraper.Do(http.MethodGet, "/metrics", nil).Want(http.StatusOK).Body)
	alerts, err := os.ReadFile("../../deploy/prometheus/host-alerts.yaml")
	if err != nil {
		t.Fatal(err)
	}
	wanted := regexp.MustCompile(`freehold_\w+`).FindAllString(string(alerts), -1)
	for _, series := range append(wanted, `freehold_host_vms{state="running"} 1`, `freehold_host_available{resource="storage_bytes"}`) {
		if !strings.Contains(metrics, "\n"+series) {
			t.Errorf("the metrics lack %s", series)
		}
	}

	// The guest's firewall opens all ports of its host, yet not that of the metrics.
	serve(t, h.namespace.listen(t, ":9004"), http.NotFoundHandler())
	dial := "/dial?proto=tcp&timeout=2s&send=" + url.QueryEscape("GET /metrics HTTP/1.0\r\n\r\n") + "&addr=" + h.address.String()
	r.page(address, dial+":9004")
	if text, err := r.guestPage(address, dial+":9003"); err == nil {
		t.Errorf("the guest reached the metrics: %s", text)
	}

	log, err := h.atlas().Log(t.Context())
	if err != nil || !strings.Contains(fmt.Sprint(log.Lines), "serving metrics") || strings.Contains(fmt.Sprint(log.Lines), token) {
		t.Errorf("got the log %.2000v, %v", log, err)
	}
}
