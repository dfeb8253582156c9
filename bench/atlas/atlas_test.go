// Package atlas benchmarks the server with 500 simulated VM hosts. The hosts and the client run in
// the server's process, so CPU and memory include them. Calls to hosts use neither sockets nor TLS.
package atlas

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/test/fleet"
)

var (
	hosts    = flag.Int("hosts", 500, "the number of simulated hosts")
	vms      = flag.Int("vms", 10_000, "the number of VMs")
	networks = flag.Int("networks", 100, "the number of networks that the VMs are divided into")
	rest     = flag.Duration("rest", 2*time.Minute, "how long to measure the server at rest")
)

const (
	// writers is the number of concurrent requests.
	writers   = 64
	groupSize = 5
	timeout   = 15 * time.Minute
	// quiet is how long no host is synced once the mesh is complete.
	quiet = 3 * time.Second
)

func TestMain(m *testing.M) { os.Exit(tofutest.Run(m)) }

// BenchmarkRegion creates 10,000 VMs with public addresses, and measures the time from the first
// request until all are placed, until all are Ready, and until every host has its mesh routes. It
// then measures the server at rest. The baseline creates as many reserved addresses, which have no
// controller.
func BenchmarkRegion(b *testing.B) {
	for b.Loop() {
		fx := newFixture(b)
		started, cpu, revision := time.Now(), fx.cpu(), fx.region.Revision()
		fx.createAll(fx.createVM)
		b.ReportMetric(time.Since(started).Seconds(), "accepted-s")
		fx.awaitAll("placed", func(s *atlasv1.VirtualMachineStatus) bool { return s.Host != "" })
		b.ReportMetric(time.Since(started).Seconds(), "placed-s")
		fx.awaitAll("ready", func(s *atlasv1.VirtualMachineStatus) bool { return atlas.IsTrue(s.Readiness, meta.ConditionReady) })
		ready := time.Since(started)
		b.ReportMetric(ready.Seconds(), "ready-s")
		b.ReportMetric(fx.cpu()-cpu, "ready-cpu-s")
		b.ReportMetric(float64(fx.region.Revision()-revision)/float64(*vms), "transactions/vm")
		b.ReportMetric(fx.awaitMesh().Sub(started).Seconds(), "mesh-s")
		b.ReportMetric(fx.cpu()-cpu, "mesh-cpu-s")

		cpu, revision = fx.cpu(), fx.region.Revision()
		<-time.After(*rest)
		b.ReportMetric(100*(fx.cpu()-cpu)/rest.Seconds(), "rest-cpu-%")
		b.ReportMetric(float64(fx.region.Revision()-revision), "rest-writes")
		b.ReportMetric(fx.anonymousMiB(), "rest-anon-MiB")
		b.ReportMetric(float64(fx.peakMiB.Load()), "peak-anon-MiB")

		started, cpu = time.Now(), fx.cpu()
		fx.createAll(fx.reserveAddress)
		b.ReportMetric(time.Since(started).Seconds(), "baseline-s")
		b.ReportMetric(fx.cpu()-cpu, "baseline-cpu-s")
		b.ReportMetric(float64(ready)/float64(time.Since(started)), "x-baseline")
		b.ReportMetric(0, "ns/op")
		fx.server.Stop()
	}
}

type fixture struct {
	b      *testing.B
	ctx    context.Context
	server *servertest.Server
	region *atlastest.Region
	// lastSync is when a host last received its configuration.
	lastSync atomic.Pointer[time.Time]
	peakMiB  atomic.Int64
}

func newFixture(b *testing.B) *fixture {
	ctx, cancel := context.WithTimeout(b.Context(), timeout)
	b.Cleanup(cancel)
	fx := &fixture{b: b, ctx: ctx, region: atlastest.NewRegionIn(b, nil)}
	fx.region.DiscardSyncs = true
	fx.lastSync.Store(new(time.Now()))

	dir, err := os.MkdirTemp(".", "atlas-*.test") // the temporary directory may be in memory
	fx.must(err)
	b.Cleanup(func() { _ = os.RemoveAll(dir) })
	config := servertest.Config(b)
	config.Data, config.Hooks.Connect = server.DataDir(dir), fx.region.Connect
	fx.server = servertest.Start(b, config)
	fx.server.HTTPClient.Transport.(*http.Transport).MaxIdleConnsPerHost = writers
	fx.region.Store = fx.server.Store

	fx.region.AddImage("debian", func(image *atlas.Image) {
		// The server checks that the blob store has the file, which may be sparse.
		file := image.Status.Content.Files[atlasv1.FileRootFS]
		path := filepath.Join(dir, "blobs", "images", file.SHA256)
		fx.must(errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, nil, 0o600), os.Truncate(path, file.SizeBytes)))
	})
	_, err = client.AddressPools(fx.server.Admin).Create(ctx, &atlasv1.AddressPool{
		Metadata: meta.Metadata{Name: "lan"}, Spec: atlasv1.AddressPoolSpec{Ranges: []string{"172.20.0.0/16"}},
	})
	fx.must(err)
	// The VMs fill four fifths of the memory.
	capacity := atlastest.Capacity(int64(*vms / *hosts + 1) * 1280)
	for i := range *hosts {
		fx.region.AddHost(fmt.Sprintf("host-%03d", i), capacity).Intercept(func(r *http.Request) atlastest.Fault {
			if r.URL.Path == "/v1/sync" && r.Method == http.MethodPost {
				fx.lastSync.Store(new(time.Now()))
			}
			return atlastest.NoFault
		})
	}
	fx.awaitMesh()
	go func() {
		for ; ctx.Err() == nil; <-time.After(250 * time.Millisecond) {
			fx.peakMiB.Store(max(fx.peakMiB.Load(), int64(fx.anonymousMiB())))
		}
	}()
	return fx
}

func (fx *fixture) must(err error) {
	fx.b.Helper()
	if err != nil {
		fx.b.Fatal(err)
	}
}

func (fx *fixture) createAll(create func(i int) error) { fx.must(fleet.Each(*vms, writers, create)) }

func (fx *fixture) createVM(i int) error {
	group := i / groupSize
	_, err := client.VirtualMachines(fx.server.Admin).Create(fx.ctx, &atlasv1.VirtualMachine{
		Metadata: meta.Metadata{Name: fmt.Sprintf("vm-%d", i)},
		Spec: atlasv1.VirtualMachineSpec{
			Image: "debian", Network: atlasv1.RoutedNetwork{Name: fmt.Sprintf("network-%d", group%*networks)},
			Placement: atlasv1.Placement{Group: fmt.Sprintf("group-%d", group)},
		},
	})
	return err
}

func (fx *fixture) reserveAddress(i int) error {
	_, err := client.ReservedAddresses(fx.server.Admin).Create(fx.ctx, &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: fmt.Sprintf("address-%d", i)}})
	return err
}

// awaitAll waits until each VM has been in a state. It watches the store instead of the API, to add
// little to the measurement.
func (fx *fixture) awaitAll(state string, is func(*atlasv1.VirtualMachineStatus) bool) {
	w, err := fx.server.Store.Watch(fx.ctx, 0, store.Query{Kind: atlas.VMs.Kind.Name})
	fx.must(err)
	defer w.Close()
	for done := map[string]bool{}; len(done) < *vms; {
		batch, err := w.Next(fx.ctx)
		if err != nil {
			fx.b.Fatalf("%d VMs are %s: %v", len(done), state, err)
		}
		for _, e := range batch.Events {
			var status atlasv1.VirtualMachineStatus
			if fx.must(json.Unmarshal(e.Object.Status, &status)); is(&status) {
				done[e.Object.Name] = true
			}
		}
	}
}

// awaitMesh waits until hosts are no longer synced, and returns the time of the last sync.
func (fx *fixture) awaitMesh() time.Time {
	since := time.Now()
	return wait.Within(fx.b, timeout, "the mesh is complete", func() (time.Time, bool) {
		last := *fx.lastSync.Load()
		return last, min(time.Since(last), time.Since(since)) > quiet
	})
}

// cpu returns the process's CPU time in seconds.
func (fx *fixture) cpu() float64 {
	self, err := procfs.Self()
	fx.must(err)
	stat, err := self.Stat()
	fx.must(err)
	return stat.CPUTime()
}

func (fx *fixture) anonymousMiB() float64 {
	var status procfs.ProcStatus
	self, err := procfs.Self()
	if err == nil {
		status, err = self.NewStatus()
	}
	if err != nil {
		fx.b.Error(err)
	}
	return float64(status.RssAnon) / (1 << 20)
}
