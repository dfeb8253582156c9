//go:build integration

package metal

import (
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/pki"
)

func mustSucceed(b *testing.B, errs ...error) {
	b.Helper()
	if err := errors.Join(errs...); err != nil {
		b.Fatal(err)
	}
}

// BenchmarkDiskMigration compares the transfer of a stopped VM's disk with copying its file over TLS
// between the same hosts. Both end with the data on stable storage.
func BenchmarkDiskMigration(b *testing.B) {
	const mib = 1024
	p := newPair(b, "--log-level", "info")
	spec := p.a.spec("")
	spec.DiskMiB, spec.Power = 2*mib, metalv1.PowerStopped
	p.a.create(migratingVM, spec)
	p.a.waitConverged(migratingVM)
	disk, pattern := filepath.Join(p.a.base, "vms", migratingVM, "disk.0.qcow2"), filepath.Join(b.TempDir(), "pattern")
	mustSucceed(b, os.WriteFile(pattern, []byte(rand.Text()), 0o600))
	mustSucceed(b, exec.Command("qemu-io", "-c", fmt.Sprintf("write -s %s 0 %dM", pattern, mib), disk).Run())
	var migrated, copied []time.Duration
	for i := range 3 {
		copied = append(copied, p.copyOverTLS(b, disk))
		id := fmt.Sprint("m-", i)
		for _, t := range p.b.migrate(id, from(p.a, metalv1.MigrationCold), metalv1.MigrationReady).Transfers {
			if t.Sequence == 1 {
				migrated = append(migrated, t.FinishedAt.Sub(t.StartedAt))
			}
		}
		p.b.abort(id)
	}
	b.ReportMetric(mib/median(migrated).Seconds(), "MiB/s")
	b.ReportMetric(median(copied).Seconds()/median(migrated).Seconds(), "x-tls-copy")
	b.ReportMetric(0, "ns/op")
}

func (p *pair) copyOverTLS(b *testing.B, path string) time.Duration {
	b.Helper()
	credentials, err := pki.Load(pki.Files{Certificate: p.pki + "/node.crt", Key: p.pki + "/node.key", CA: p.pki + "/ca.crt"})
	in, inErr := os.Open(path)
	out, outErr := os.CreateTemp(p.b.temp, "copy")
	mustSucceed(b, err, inErr, outErr)
	defer func() { _, _, _ = in.Close(), out.Close(), os.Remove(out.Name()) }()
	l := tls.NewListener(p.a.listen(b, net.JoinHostPort(p.a.address.String(), "0")), credentials.Server(pki.AnyNode))
	go func() {
		if conn, err := l.Accept(); err == nil {
			_, _ = io.Copy(conn, in)
			_ = conn.Close()
		}
	}()
	start := time.Now()
	conn, err := p.b.dial(b.Context(), "tcp", l.Addr().String())
	mustSucceed(b, err)
	defer conn.Close()
	_, err = io.Copy(out, tls.Client(conn, credentials.Client("localhost")))
	mustSucceed(b, err, out.Sync())
	return time.Since(start)
}

// BenchmarkLiveMigration compares the pause of a live migration with that of the same guest when QEMU
// moves it by hand. It also reports the longest silence that a TCP peer sees.
func BenchmarkLiveMigration(b *testing.B) {
	const moves = 5
	p := newPair(b, "--log-level", "info")
	p.boot(p.a.spec(p.address))
	arguments := p.a.argumentsOf(migratingVM)
	p.a.setPower(migratingVM, metalv1.PowerStopped)
	p.a.waitConverged(migratingVM)
	byHand := p.migrateByHand(b, arguments, moves)
	p.a.setPower(migratingVM, metalv1.PowerRunning)
	p.a.waitConverged(migratingVM)
	p.journalAfter(len(p.journalAfter(0)))

	var pauses, silences []time.Duration
	source, destination := p.a, p.b
	for i := range moves {
		id := fmt.Sprint("m-", i)
		stopEcho := p.startEcho()
		m := destination.migrate(id, from(source, metalv1.MigrationLive), metalv1.MigrationReady)
		pauses, silences = append(pauses, time.Duration(*m.DowntimeMS)*time.Millisecond), append(silences, stopEcho())
		destination.finish(id)
		source, destination = destination, source
	}
	b.ReportMetric(median(pauses).Seconds()*1000, "ms/pause")
	b.ReportMetric(median(silences).Seconds()*1000, "ms/tcp-silence")
	b.ReportMetric(median(byHand).Seconds()*1000, "ms/by-hand")
	b.ReportMetric(median(pauses).Seconds()/median(byHand).Seconds(), "x-by-hand")
	b.ReportMetric(0, "ns/op")
}
