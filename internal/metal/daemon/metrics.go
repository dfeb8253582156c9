package daemon

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	minMetricsTokenBytes = 16
	maxScrapes           = 4
)

// metricsToken checks the settings of the metrics listener, and returns the token that it requires, or nil.
//
// The host's firewall keeps only its own routed VMs from the listener. Bridged VMs, and those of other
// hosts, arrive from the LAN like Prometheus does, so any address but loopback needs a token.
func (cfg *Config) metricsToken() ([]byte, error) {
	if cfg.MetricsListen == "" {
		if cfg.MetricsTokenFile != "" {
			return nil, errors.New("--metrics-token-file requires --metrics-listen")
		}
		return nil, nil
	}
	host, _, err := net.SplitHostPort(cfg.MetricsListen)
	if err != nil {
		return nil, fmt.Errorf("--metrics-listen: %q is not a host:port address", cfg.MetricsListen)
	}
	if cfg.MetricsTokenFile == "" {
		if address, _ := netip.ParseAddr(host); !address.IsLoopback() {
			return nil, fmt.Errorf("--metrics-listen: guests may be able to reach %s; set --metrics-token-file, or listen on 127.0.0.1", cfg.MetricsListen)
		}
		return nil, nil
	}
	content, err := os.ReadFile(cfg.MetricsTokenFile)
	if err != nil {
		return nil, fmt.Errorf("--metrics-token-file: %w", err)
	}
	token := bytes.TrimSpace(content)
	if len(token) < minMetricsTokenBytes || bytes.ContainsAny(token, "\r\n") {
		return nil, fmt.Errorf("--metrics-token-file: %s must contain one line of at least %d characters", cfg.MetricsTokenFile, minMetricsTokenBytes)
	}
	return token, nil
}

// listenForMetrics opens the metrics listener, and returns it with the function that serves it.
func (d *daemon) listenForMetrics(ctx context.Context) (net.Listener, func(context.Context) error, error) {
	token, err := d.cfg.metricsToken()
	if err != nil {
		return nil, nil, err
	}
	l, err := listen(ctx, "metrics-listen", d.cfg.MetricsListen)
	if err != nil {
		return nil, nil, err
	}
	return l, func(ctx context.Context) error {
		d.logger.InfoContext(ctx, "serving metrics", "address", l.Addr().String())
		return rest.Serve(ctx, l, metricsHandler(d.metrics, token, d.logger), rest.ServeOptions{Logger: d.logger})
	}, nil
}

// metricsHandler serves /metrics and nothing else. Unless token is nil, requests must bear it.
func metricsHandler(metrics prometheus.Gatherer, token []byte, logger *slog.Logger) http.Handler {
	scrape := promhttp.HandlerFor(metrics, promhttp.HandlerOpts{
		ErrorHandling: promhttp.ContinueOnError, ErrorLog: slog.NewLogLogger(logger.Handler(), slog.LevelWarn), MaxRequestsInFlight: maxScrapes,
	})
	want := sha256.Sum256(token)
	mux := http.NewServeMux()
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, r *http.Request) {
		got := sha256.Sum256([]byte(strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")))
		if token != nil && subtle.ConstantTimeCompare(got[:], want[:]) != 1 {
			w.Header().Set("WWW-Authenticate", "Bearer")
			http.Error(w, "the token in metald's --metrics-token-file is required", http.StatusUnauthorized)
			return
		}
		scrape.ServeHTTP(w, r)
	})
	return mux
}
