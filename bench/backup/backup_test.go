// Package backup compares backups and restores with qemu-img. The data passes through qemu-nbd and the
// repository, but not through the network between a host and the server.
package backup

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/storage/nbd"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

var sizeMiB = flag.Int64("disk-mib", 2048, "the size of the disk")

// increments is enough to reach the most layers, and to merge them.
const increments = 12

type fixture struct {
	*testing.B
	repo *repository.Repository
	user qcow2.User
	size int64
	// dir holds the disks.
	dir string
}

func BenchmarkBackup(b *testing.B) {
	f := &fixture{B: b, user: qcow2.User{UID: os.Getuid(), GID: os.Getgid()}, size: *sizeMiB << 20, dir: b.TempDir()}
	key, err := age.GenerateX25519Identity()
	f.check(err)
	f.repo, err = repository.Open(blob.Dir(b.TempDir()), key.String())
	f.check(err)
	f.create("disk", f.content)

	// By default, qemu-img neither syncs nor compresses in parallel.
	compress := timed(func() { f.run("qemu-img convert -W -t writeback -c -O qcow2 -o compression_type=zstd disk compressed") })
	var full *repository.Manifest
	backup := timed(func() { full = f.backUp("0", "", qcow2.Extents(b.Context(), f.user, f.path("disk"), f.size)) })
	expand := timed(func() { f.run("qemu-img convert -W -t writeback -O qcow2 compressed expanded") })
	restore := f.restore(full)
	compressed, err := os.Stat(f.path("compressed"))
	f.check(err)
	b.ReportMetric(compress/backup, "x-backup")
	b.ReportMetric(expand/restore, "x-restore")
	b.ReportMetric(float64(full.AddedBytes)/float64(compressed.Size()), "size/qemu-img")
	b.ReportMetric(float64(*sizeMiB)/backup, "backup-MiB/s")
	b.ReportMetric(float64(*sizeMiB)/restore, "restore-MiB/s")

	latest := full
	var seconds, added float64
	for i := 1; i <= increments; i++ {
		if i == increments {
			b.ReportMetric(expand/f.restore(latest), "x-restore-layers")
		}
		name := fmt.Sprint(i)
		f.scatter(name)
		changes := f.export(name)
		seconds += timed(func() { latest = f.backUp(name, latest.Name, changes) })
		added += float64(latest.AddedBytes)
	}
	b.ReportMetric(added/increments/float64(full.AddedBytes), "bytes/full")
	b.ReportMetric(seconds/increments/backup, "time/full")
	b.ReportMetric(f.peakMiB(), "peak-MiB")
}

func timed(f func()) float64 {
	start := time.Now()
	f()
	return time.Since(start).Seconds()
}

func (f *fixture) check(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) path(name string) string { return filepath.Join(f.dir, name) }

func (f *fixture) command(line string) *exec.Cmd {
	args := strings.Fields(line)
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir = f.dir
	return cmd
}

func (f *fixture) run(line string) { proctest.Run(f, f.command(line)) }

func (f *fixture) create(name string, extents extent.Seq) {
	f.check(qcow2.Create(f.path(name), f.size, "", "", nil))
	f.check(qcow2.Write(f.Context(), f.user, f.path(name), extents))
}

// content repeats this program, which compresses about as well as an operating system. The repetitions are
// too far apart for either compressor to notice.
func (f *fixture) content(yield func(extent.Extent, error) bool) {
	program, err := os.ReadFile("/proc/self/exe")
	f.check(err)
	const length = 1 << 20
	for offset := int64(0); offset < f.size; offset += length {
		start := offset % int64(len(program)-length)
		if !yield(extent.Extent{Offset: offset, Length: length, Data: program[start:][:length]}, nil) {
			return
		}
	}
}

// scatter overwrites 1% of the blocks with similar data, and records that in a new bitmap.
func (f *fixture) scatter(bitmap string) {
	f.run("qemu-img bitmap --add disk " + bitmap)
	program, err := os.ReadFile("/proc/self/exe")
	f.check(err)
	cmd := f.command("qemu-io -f qcow2 -t writeback disk")
	blocks := int(f.size / extent.BlockSize)
	for i, block := range rand.Perm(blocks)[:blocks/100] {
		name := fmt.Sprint("block", i)
		f.check(os.WriteFile(f.path(name), program[rand.IntN(len(program)-extent.BlockSize):][:extent.BlockSize], 0o600))
		cmd.Args = append(cmd.Args, "-c", fmt.Sprintf("write -q -s %s %d 64k", name, block*extent.BlockSize))
	}
	proctest.Run(f, cmd)
}

// export starts a server, which stands for the VM's QEMU, and returns the blocks in a bitmap.
func (f *fixture) export(bitmap string) extent.Seq {
	server := proctest.Start(f, f.command("qemu-nbd -r -f qcow2 -B "+bitmap+" -k "+f.path("nbd")+" disk"))
	conn := wait.Until(f, "qemu-nbd listens", func() (net.Conn, bool) {
		conn, err := net.Dial("unix", f.path("nbd"))
		return conn, err == nil
	})
	return func(yield func(extent.Extent, error) bool) {
		defer server.Wait()
		defer conn.Close()
		client, err := nbd.Connect(conn, "", bitmap)
		f.check(err)
		disk := nbd.Disk{Data: client, Maps: []*nbd.Client{client}}
		disk.Extents(f.size)(yield)
	}
}

func (f *fixture) backUp(name, parent string, extents extent.Seq) *repository.Manifest {
	m, err := f.repo.Write(f.Context(), repository.Source{
		Series: "vm", Name: name, Parent: parent,
		Disks: []repository.DiskSource{{Name: "boot", Size: f.size, Incremental: parent != "", Extents: extents}},
	})
	f.check(err)
	return m
}

func (f *fixture) restore(m *repository.Manifest) (seconds float64) {
	seconds = timed(func() { f.create("restored", f.repo.ReadDisk(f.Context(), m, "boot")) })
	f.run("qemu-img compare disk restored")
	f.check(os.Remove(f.path("restored")))
	return seconds
}

// peakMiB returns the most memory that this process has had resident.
func (f *fixture) peakMiB() float64 {
	status, err := os.ReadFile("/proc/self/status")
	f.check(err)
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	var kib float64
	_, err = fmt.Sscan(rest, &kib)
	f.check(err)
	return kib / 1024
}
