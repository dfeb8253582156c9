//go:build integration

package bento_test

import (
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func smallDisk(t *testing.T, size string) string {
	t.Helper()
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size="+size); err != nil {
		t.Fatalf("mount a tmpfs (requires root): %v", err)
	}
	t.Cleanup(func() { unix.Unmount(dir, unix.MNT_DETACH) })
	return dir
}

// largeMessages is an input of about 12 MB.
const largeMessages = `input: {generate: {mapping: 'root = [counter(), range(0, 1000)]', interval: "", count: 3000}}` + "\n"

func TestDiskBufferRecoversFromFillingItsDisk(t *testing.T) {
	t.Parallel()
	n, sink := newNode(t), newTable(t, true, "")
	n.stateDir = smallDisk(t, "8m")
	r := n.observe(largeMessages + "buffer: {disk: {}}\noutput: " + sink.output(""))
	r.awaitProblem("buffer_full buffer (disk): the disk is full")
	sink.recover()
	n.ended(r)
	sink.expect(t, 3000)
}

func TestFullDiskOfSQLiteBufferIsAProblem(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	r := n.observe(largeMessages + "buffer: {sqlite: {path: " + smallDisk(t, "256k") + "/buffer.db}}\n" + processors("{sleep: {duration: 1h}}"))
	if p := r.awaitProblem("component_failing buffer (sqlite): "); !strings.Contains(p.Message, "disk is full") {
		t.Errorf("problem = %+v", p)
	}
	if !strings.Contains(n.log.String(), "WARN buffer (sqlite): ") {
		t.Error("the problem was not logged")
	}
}
