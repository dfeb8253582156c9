//go:build integration

package qcow2_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
)

// The disks go to qemu-img without any check of their headers.
func TestConvertConfinesHostileDisks(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dir, err := os.MkdirTemp("/tmp", "convert")
	must(err)
	defer os.RemoveAll(dir)
	shell := func(script string) {
		t.Helper()
		cmd := exec.CommandContext(t.Context(), "sh", "-ec", script+"; : >out; chmod -R a+rwX .")
		cmd.Dir = dir
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v: %s", script, err, out)
		}
	}
	convert := func(ctx context.Context, format diskimage.Format) error {
		job := qcow2.Conversion{From: filepath.Join(dir, "in"), Format: format, To: filepath.Join(dir, "out"), MaxBytes: 1 << 20}
		return qcow2.Convert(ctx, qcow2.User{UID: 65534, GID: 65534}, job)
	}
	socket, err := net.Listen("unix", filepath.Join(dir, "socket"))
	must(err)
	defer socket.Close()
	port, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	defer port.Close()

	shell("yes secret | head -c 65536 >other; qemu-img convert -O vmdk other other.vmdk; cp other.vmdk in")
	must(convert(t.Context(), diskimage.VMDK))
	shell("qemu-img compare other out")

	extent := func(path string) string {
		return fmt.Sprintf(`printf 'version=1\nCID=1\nparentCID=ffffffff\ncreateType="monolithicFlat"\nRW 1 FLAT "%%s" 0\n' "%s" >in`, path)
	}
	// This shows that the attack works outside the jail.
	const unconfined = "; qemu-img convert in leak; grep -q secret leak"
	const missing = "No such file"
	for _, c := range []struct {
		format       diskimage.Format
		script, want string
	}{
		{diskimage.VMDK, extent("$PWD/other") + unconfined, missing},
		{diskimage.VMDK, extent("other") + unconfined, missing},
		{diskimage.VMDK, extent("../../etc/passwd"), missing},
		{diskimage.VMDK, extent("/proc/self/exe"), missing},
		{diskimage.VMDK, extent("$(command -v qemu-img)"), missing},
		{diskimage.VMDK, "qemu-img create -f vmdk -b $PWD/other.vmdk -F vmdk in" + unconfined, missing},
		{diskimage.QCOW2, "qemu-img create -f qcow2 -b $PWD/other -F raw in" + unconfined, missing},
		{diskimage.QCOW2, "qemu-img create -f qcow2 -o data_file=$PWD/data in 64k", missing},
		{diskimage.QCOW2, "qemu-img create -u -f qcow2 -b nbd:unix:$PWD/socket -F raw in 64k", missing},
		{diskimage.QCOW2, "qemu-img create -u -f qcow2 -b nbd://" + port.Addr().String() + " -F raw in 64k", "Could not open backing"},
		{diskimage.Raw, "yes | head -c 2M >in", "too large"},
	} {
		shell(c.script)
		if err := convert(t.Context(), c.format); !errors.Is(err, image.ErrIntegrity) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", c.script, err, c.want)
		}
		out, err := os.ReadFile(filepath.Join(dir, "out"))
		if err != nil || len(out) > 1<<20 || bytes.Contains(out, []byte("secret")) {
			t.Errorf("%s: the output has the secret, or %d bytes: %v", c.script, len(out), err)
		}
	}

	shell("rm in; mkfifo in") // blocks qemu-img
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if err := convert(ctx, diskimage.VMDK); err == nil || errors.Is(err, image.ErrIntegrity) {
		t.Errorf("a conversion that hangs: %v", err)
	}
	if _, err := os.Stat("/sys/source"); !errors.Is(err, syscall.ENOENT) {
		t.Errorf("the jail is visible to the host: %v", err)
	}
}
