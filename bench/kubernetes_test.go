package bench

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/services"
)

const paddedTenant = `{"metadata":{"name":"t-%d","annotations":{"pad":"%s"}},"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6"}}`

// BenchmarkTenantCreates creates 20,000 tenants of 1 KiB, which the controllers also reconcile, and
// then measures anonymous memory. Baseline, if installed: as many ConfigMaps in kube-apiserver and etcd.
func BenchmarkTenantCreates(b *testing.B) {
	for b.Loop() {
		var kubernetesRate, kubernetesMiB float64
		if os.Getenv("FREEHOLD_KUBERNETES") != "" {
			c := services.Kubernetes(b, diskDir(b))
			peer := &server{tb: b, url: c.URL, token: services.KubernetesToken, client: &http.Client{Transport: &http.Transport{
				TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, MaxIdleConnsPerHost: writers, MaxConnsPerHost: writers,
			}}}
			kubernetesRate = peer.createMany("/api/v1/namespaces/default/configmaps", `{"metadata":{"name":"t-%d"},"data":{"pad":"%s"}}`)
			for _, pid := range c.PIDs {
				kubernetesMiB += memoryMiB(b, pid, "RssAnon")
			}
		}
		s := startServer(b)
		rate := s.createMany("/api/v1/tenants", paddedTenant)
		mib := memoryMiB(b, s.PID(), "RssAnon")
		b.ReportMetric(rate, "creates/s")
		b.ReportMetric(mib, "anon-MiB")
		if kubernetesRate > 0 {
			b.ReportMetric(rate/kubernetesRate, "x-kubernetes")
			b.ReportMetric(mib/kubernetesMiB, "memory/kubernetes")
		}
	}
}

// createMany posts 20,000 objects, and returns the rate per second. format takes a number and padding.
func (s *server) createMany(path, format string) float64 {
	const objects = 20_000
	pad := strings.Repeat("x", bodySize-len(format))
	var next atomic.Int64
	var clients sync.WaitGroup
	start := time.Now()
	for range writers {
		clients.Go(func() {
			for i := next.Add(1); i <= objects && !s.tb.Failed(); i = next.Add(1) {
				s.post(path, fmt.Appendf(nil, format, i, pad), http.StatusCreated, nil)
			}
		})
	}
	clients.Wait()
	return objects / time.Since(start).Seconds()
}
