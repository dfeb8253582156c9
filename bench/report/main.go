// Command report reads the output of "go test -bench" and prints the performance targets with their
// results, as a Markdown table. A miss is not an error.
package main

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"regexp"
	"strconv"
	"strings"
)

// target bounds one metric of a benchmark.
type target struct {
	measure, benchmark, metric, unit string
	// bound is "≤" or "≥".
	bound string
	limit float64
}

var targets = []target{
	{"Durable 1 KiB tenant creates by 64 clients, against ConfigMaps in kube-apiserver and etcd", "TenantCreates", "x-kubernetes", "×", "≥", 2.5},
	{"… memory afterward", "TenantCreates", "memory/kubernetes", "×", "≤", 0.5},
	{"CPU at rest, 20,000 tenants without machines", "IdleTenants", "idle-cpu-%", "%", "≤", 2},
	{"CPU at rest, 30 tenants of 10 machines", "IdleMachines", "idle-cpu-%", "%", "≤", 3},
	{"First apply, against `tofu` by hand", "Apply", "create-ratio-few-rounds", "×", "≤", 1.1},
	{"… an apply that changes machines", "Apply", "change-ratio-few-rounds", "×", "≤", 1.1},
	{"VM accepted to running, against QEMU by hand", "Start", "x-by-hand", "×", "≤", 1.25},
	{"Guest disk writes, against tuned QEMU on a plain bridge", "DataPath", "x-write", "×", "≥", 0.9},
	{"… disk reads", "DataPath", "x-read", "×", "≥", 0.9},
	{"… sending over TCP", "DataPath", "x-send", "×", "≥", 0.9},
	{"… receiving over TCP", "DataPath", "x-receive", "×", "≥", 0.9},
	{"Writes of 1 MiB to a Ceph volume, against QEMU's own RBD driver", "SharedDisk", "x-write-1m", "×", "≥", 0.8},
	{"… reads of 1 MiB", "SharedDisk", "x-read-1m", "×", "≥", 0.8},
	{"… writes of 4 KiB", "SharedDisk", "x-write-4k", "×", "≥", 0.8},
	{"… reads of 4 KiB", "SharedDisk", "x-read-4k", "×", "≥", 0.8},
	{"Full backup, against `qemu-img convert` with zstd", "Backup", "x-backup", "×", "≥", 0.8},
	{"… restore", "Backup", "x-restore", "×", "≥", 0.8},
	{"… peak memory", "Backup", "peak-MiB", "MiB", "≤", 256},
	{"Bytes of a backup after 1% of scattered changes, against a full one", "Backup", "bytes/full", "×", "≤", 0.03},
	{"… time", "Backup", "time/full", "×", "≤", 0.1},
	{"Stream PUT to `in_sync`, median", "Latency", "in_sync-p50-ms", "ms", "≤", 20},
	{"Rollout to 1,000 simulated agents in one wave", "Rollout", "rollout-s", "s", "≤", 5},
	{"Stream throughput to an HTTP sink, against plain Bento", "Throughput/http", "x-bento", "×", "≥", 0.95},
	{"… to a file, in batches", "Throughput/batches", "x-bento", "×", "≥", 0.95},
	{"… to a file, one by one", "Throughput/single", "x-bento", "×", "≥", 0.95},
	{"Disk buffer, against Bento's `sqlite` buffer, both without fsync", "Throughput/buffer", "x-bento", "×", "≥", 0.95},
	{"… in batches", "Throughput/buffer_batches", "x-bento", "×", "≥", 0.95},
	{"… memory with ten times the backlog", "BacklogMemory", "x-memory", "×", "≤", 1.2},
	{"A node dies: its replica runs elsewhere", "StreamFailover", "failover-s", "s", "≤", 60},
	{"Disk migration, against a copy over TLS", "DiskMigration", "x-tls-copy", "×", "≥", 0.8},
	{"Live migration pause, against QEMU by hand", "LiveMigration", "x-by-hand", "×", "≤", 1.5},
	{"… as seen by a TCP peer", "LiveMigration", "ms/tcp-silence", "ms", "≤", 1000},
	{"Placing 10,000 VMs on 500 simulated hosts", "Region", "placed-s", "s", "≤", 30},
	{"… writes at rest", "Region", "rest-writes", "", "≤", 0},
	{"… peak memory", "Region", "peak-anon-MiB", "MiB", "≤", 500},
	{"Console list page with 10,000 objects", "ConsoleList", "page-ms", "ms", "≤", 100},
	{"Creates over HTTPS on PostgreSQL, against SQLite", "PostgresCreates/https_loopback", "x-sqlite", "×", "≥", 0.5},
	{"… at a round trip of 1 ms", "PostgresCreates/https_1ms", "x-sqlite", "×", "≥", 0.25},
	{"Leader failover after kill -9", "Failover", "failover-s", "s", "≤", 15},
	{"… acknowledged writes lost", "Failover", "lost-writes", "", "≤", 0},
}

func main() {
	if err := report(os.Stdout, os.Stdin); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// A benchmark's log output can separate its name from its results.
var (
	name    = regexp.MustCompile(`^Benchmark([\w/]+)`)
	results = regexp.MustCompile(`^(Benchmark\S+)?\s*\d+\t`)
	metric  = regexp.MustCompile(`\t\s*([\d.e+-]+) (\S+)`)
)

func report(out io.Writer, in io.Reader) error {
	type key struct{ benchmark, metric string }
	values := map[key]float64{}
	var benchmark string
	lines := bufio.NewScanner(in)
	for lines.Scan() {
		if m := name.FindStringSubmatch(lines.Text()); m != nil {
			benchmark = m[1]
		}
		if results.MatchString(lines.Text()) {
			for _, m := range metric.FindAllStringSubmatch(lines.Text(), -1) {
				values[key{benchmark, m[2]}], _ = strconv.ParseFloat(m[1], 64)
			}
		}
	}
	fmt.Fprint(out, "| Measure | Benchmark | Target | Result |\n| --- | --- | --- | --- |\n")
	for _, t := range targets {
		goal := t.bound + " " + t.format(t.limit)
		result := "not measured"
		if value, ok := values[key{t.benchmark, t.metric}]; ok {
			result = t.format(value)
			if t.missedBy(value) {
				result = "**" + result + ", missed**"
			}
		}
		fmt.Fprintf(out, "| %s | `%s` | %s | %s |\n", t.measure, t.benchmark, goal, result)
	}
	return lines.Err()
}

// missedBy reports whether value is on the wrong side of the limit.
func (t target) missedBy(value float64) bool {
	if t.bound == "≤" {
		return value > t.limit
	}
	return value < t.limit
}

// format rounds to three significant digits.
func (t target) format(value float64) string {
	value, _ = strconv.ParseFloat(fmt.Sprintf("%.3g", value), 64)
	return strings.TrimSpace(fmt.Sprint(value, " ", t.unit))
}
