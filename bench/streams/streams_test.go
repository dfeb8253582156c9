// Package streams compares pipelines under the agent's engine with the same ones in Bento's own command.
package streams

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	_ "github.com/warpstreamlabs/bento/public/components/prometheus" // the default metrics of Bento's releases
	"github.com/warpstreamlabs/bento/public/service"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	rounds  = 5
	timeout = 10 * time.Minute
	mask    = `pipeline: {processors: [{mutation: 'root.card = "****" + this.card.slice(-4)'}]}` + "\n"
	toFile  = "output: {file: {path: DIR/out}}\n"
)

// The test binary also acts as the supervisor, the stream host and plain Bento.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 {
		switch os.Args[1] {
		case "supervise":
			os.Exit(supervise.Main())
		case "stream-host":
			os.Exit(bento.Host())
		case "--config":
			service.RunCLI(context.Background())
			os.Exit(0)
		}
	}
	os.Exit(m.Run())
}

func generate(count, batchSize int) string {
	return fmt.Sprintf(`input: {generate: {mapping: 'root = {"id": counter(), "card": "4111111111111111"}', interval: "", count: %d, batch_size: %d}}`+"\n", count, batchSize)
}

func start(b *testing.B, config string) engine.Run {
	b.Helper()
	supervisor, err := supervise.New(supervise.Config{Command: testkit.ReexecCommand("supervise"), Dir: b.TempDir()})
	if err != nil {
		b.Fatal(err)
	}
	e := bento.New(bento.Config{
		Supervisor: supervisor, Command: testkit.ReexecCommand("stream-host"),
		Lint: func(_ context.Context, content string) ([]hubv1.Lint, error) { return bento.Lint(content), nil },
	})
	dir := b.TempDir()
	r, err := e.Start(b.Context(), engine.Spec{
		Stream: "bench", Token: rand.Text(), StateDir: dir, Content: strings.ReplaceAll(config, "DIR", dir), Log: func(string, string) {},
	})
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = r.Stop(b.Context()) })
	return r
}

// timeEngine returns how long the job takes under the agent's engine, in seconds.
func timeEngine(b *testing.B, config string, messages int) float64 {
	r := start(b, config)
	began := time.Now()
	<-r.Done()
	if flow := r.Metrics().Flow; r.Err() != nil || flow.Delivered != int64(messages) {
		b.Fatalf("failure = %+v, flow = %+v", r.Err(), flow)
	}
	return time.Since(began).Seconds()
}

// timeBento returns how long the job takes in plain Bento, in seconds.
func timeBento(b *testing.B, config string) float64 {
	dir := b.TempDir()
	path := filepath.Join(dir, "config.yaml")
	if err := os.WriteFile(path, []byte(strings.ReplaceAll(config, "DIR", dir)+"http: {enabled: false}"), 0o600); err != nil {
		b.Fatal(err)
	}
	argv := append(testkit.ReexecCommand("--config"), path)
	began := time.Now()
	proctest.Run(b, exec.Command(argv[0], argv[1:]...))
	return time.Since(began).Seconds()
}

// BenchmarkThroughput reports the median ratio of alternating runs.
func BenchmarkThroughput(b *testing.B) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	defer listener.Close()
	go http.Serve(listener, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	toHTTP := fmt.Sprintf("output: {http_client: {url: 'http://%s', max_in_flight: 2}}\n", listener.Addr())
	const sqlite = "buffer: {sqlite: {path: DIR/buffer.db}}\n" // it never calls fsync

	for _, c := range []struct {
		name                 string
		messages, batchSize  int
		output, ours, theirs string
	}{
		{name: "http", messages: 30_000, batchSize: 1, output: toHTTP},
		{name: "batches", messages: 500_000, batchSize: 100, output: toFile},
		{name: "single", messages: 200_000, batchSize: 1, output: toFile},
		{name: "buffer", messages: 10_000, batchSize: 1, output: toFile, ours: "buffer: {disk: {sync: false}}\n", theirs: sqlite},
		{name: "buffer_batches", messages: 300_000, batchSize: 100, output: toFile, ours: "buffer: {disk: {sync: false}}\n", theirs: sqlite},
		{name: "buffer_fsync", messages: 10_000, batchSize: 1, output: toFile, ours: "buffer: {disk: {}}\n", theirs: sqlite},
	} {
		b.Run(c.name, func(b *testing.B) {
			config := generate(c.messages, c.batchSize) + mask + c.output
			var ratios, rates []float64
			for range rounds {
				ours := timeEngine(b, config+c.ours, c.messages)
				ratios = append(ratios, timeBento(b, config+c.theirs)/ours)
				rates = append(rates, float64(c.messages)/ours)
			}
			b.ReportMetric(median(ratios), "x-bento")
			b.ReportMetric(median(rates), "messages/s")
		})
	}
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// BenchmarkBacklogMemory fills a disk buffer while its sink is down.
func BenchmarkBacklogMemory(b *testing.B) {
	memoryMiB := func(messages int) float64 {
		r := start(b, generate(messages, 10)+"buffer: {disk: {}}\noutput: {http_client: {retries: 0, url: 'http://127.0.0.1:"+services.Port(b)+"'}}")
		defer r.Stop(b.Context())
		m := wait.Within(b, timeout, "all messages are buffered", func() (hubv1.Metrics, bool) {
			m := r.Metrics()
			return m, m.Backlog.Buffer.Messages == int64(messages)
		})
		return float64(m.MemoryBytes) / (1 << 20)
	}
	small, large := memoryMiB(300_000), memoryMiB(3_000_000)
	b.ReportMetric(large, "MiB")
	b.ReportMetric(large/small, "x-memory")
}
