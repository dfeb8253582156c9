//go:build integration

package library_test

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
)

// qemuImage runs commands, with {} replaced by a temporary path, and returns that file's contents.
func qemuImage(t testing.TB, commands ...string) []byte {
	t.Helper()
	path := filepath.Join(t.TempDir(), "image")
	for _, c := range commands { // a no-break space stands for a space within an argument
		args := strings.Split(strings.ReplaceAll(c, "{}", path), " ")
		for i := range args {
			args[i] = strings.ReplaceAll(args[i], "\u00a0", " ")
		}
		if out, err := exec.CommandContext(t.Context(), args[0], args[1:]...).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v: %s", c, err, out)
		}
	}
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func diskImage(t testing.TB) []byte {
	return qemuImage(t, "qemu-img create -q -f qcow2 {} 8M", "qemu-io -f qcow2 -c write\u00a0-q\u00a0-P\u00a05\u00a00\u00a01M {}")
}

func xzed(t testing.TB, plain []byte, flags ...string) []byte {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "xz", append([]string{"-0"}, flags...)...)
	cmd.Stdin = bytes.NewReader(plain)
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func TestBareFileSystems(t *testing.T) {
	fx := newFixture(t)
	for _, kind := range []string{"ext2", "ext4"} {
		content := qemuImage(t, "mke2fs -q -t "+kind+" {} 4M")
		fx.server.set(func() { fx.server.files["/disk"] = content })
		if files, err := fx.ensure(fx.image(kind, "/disk", content), "vm"); err != nil || files.Format != image.Raw {
			t.Errorf("%s: %+v, %v", kind, files, err)
		}
	}
}

// An image that qemu-img cannot open is not corrupt, and is accepted once it can.
func TestUnreadableImageIsNotCorrupt(t *testing.T) {
	fx := newFixture(t)
	disk := diskImage(t)
	fx.server.files["/disk"] = disk
	spec := fx.image("debian", "/disk", disk)
	if err := os.Chmod(filepath.Dir(fx.dir), 0o700); err != nil {
		t.Fatal(err)
	}
	if _, err := fx.ensure(spec, "vm"); err == nil || errors.Is(err, image.ErrIntegrity) || !strings.Contains(err.Error(), "permissions") {
		t.Errorf("error = %v, want one about permissions", err)
	}
	if err := os.Chmod(filepath.Dir(fx.dir), 0o711); err != nil {
		t.Fatal(err)
	}
	fx.advance(2 * time.Hour)
	if _, err := fx.ensure(spec, "vm"); err != nil {
		t.Error(err)
	}
}

func TestInvalidImages(t *testing.T) {
	fx := newFixture(t)
	disk := diskImage(t)
	external := filepath.Join(t.TempDir(), "data")
	huge := append(random(512), make([]byte, 9*mib)...)
	packed := xzed(t, random(mib))
	unsized := bytes.Buffer{}
	z, err := zstd.NewWriter(&unsized)
	if err != nil {
		t.Fatal(err)
	}
	for range 9 {
		z.Write(huge[:mib])
		z.Flush()
	}
	z.Close()
	for name, c := range map[string]struct {
		served  []byte
		because string
	}{
		"a backing file":               {qemuImage(t, "qemu-img create -q -u -f qcow2 -b /etc/shadow -F raw {} 1M"), "backing file"},
		"compressed with backing file": {zstded(t, qemuImage(t, "qemu-img create -q -u -f qcow2 -b /etc/shadow -F raw {} 1M")), "backing file"},
		"a data file":                  {qemuImage(t, "qemu-img create -q -f qcow2 -o data_file="+external+",data_file_raw=on {} 1M"), "external file"},
		"snapshots":                    {qemuImage(t, "qemu-img create -q -f qcow2 {} 1M", "qemu-img snapshot -c one {}"), "internal snapshots"},
		"a gzip bomb":                  {gzipped(t, huge), "limit of 8 MiB"},
		"a bomb that is not a disk":    {gzipped(t, huge[512:]), "not a disk image"},
		"a zstd bomb":                  {zstded(t, huge), "limit of 8 MiB"},
		"bomb of unknown size":         {unsized.Bytes(), "limit of 8 MiB"},
		"too large":                    {make([]byte, 9*mib), "limit of 8 MiB"},
		"truncated gzip":               {gzipped(t, random(mib))[:mib/2], "truncated"},
		"truncated zstd":               {zstded(t, random(mib))[:mib/2], "truncated"},
		"invalid gzip":                 {append([]byte{0x1f, 0x8b}, random(100)...), "corrupt"},
		"truncated qcow2":              {disk[:len(disk)-mib/2], "corrupt"},
		"qcow2 header only":            {disk[:1000], "truncated"},
		"future version":               {append(append(bytes.Clone(disk[:4]), 0, 0, 0, 9), disk[8:]...), "unsupported version 9"},
		"a VMDK":                       {append([]byte("KDMV"), random(1000)...), "VMDK"},
		"invalid xz":                   {append([]byte("\xfd7zXZ\x00"), random(1000)...), "corrupt"},
		"an xz bomb":                   {xzed(t, huge), "limit of 8 MiB"},
		"truncated xz":                 {packed[:len(packed)/8*4], "truncated"},
		"xz without an index":          {packed[:len(packed)-24], "truncated"},
		"huge xz dictionary":           {slices.Concat(packed, xzed(t, disk, "--lzma2=dict=192M,mf=hc3")), "dictionary exceeds 128 MiB"},
		"xz with a filter":             {xzed(t, disk, "--x86", "--lzma2"), "LZMA2"},
		"compressed twice":             {xzed(t, gzipped(t, disk)), "not a disk image"},
		"a web page":                   {[]byte("<!DOCTYPE html><title>Sign in</title>"), "not a disk image"},
		"compressed text":              {xzed(t, bytes.Repeat([]byte("text\n"), mib)), "not a disk image"},
		"zeros":                        {make([]byte, mib), "not a disk image"},
		"a tarball":                    {gzipped(t, qemuImage(t, "tar -cf {} library.go")), "format tar"},
		"a kernel":                     {append(random(0x202), "HdrS"...), "Linux kernel"},
		"nothing":                      {nil, "empty"},
		"compressed empty file":        {zstded(t, nil), "empty"},
	} {
		fx.server.set(func() { fx.server.files["/disk"] = c.served })
		spec := fx.image("it", "/disk", c.served)
		spec.Ref = strings.ReplaceAll(strings.ToLower(name), " ", "-")
		fx.wantRejected(spec, c.because)
	}
	fx.server.set(func() { fx.server.files["/disk"] = disk })
	fx.wantRejected(fx.image("digest", "/disk", []byte("other")), "SHA-256 is "+digest(disk))
	fx.wantRejected(fx.image("digest", "/disk", []byte("other")), "rootfs")
}

func TestImageFilesBelongToTheVMGroup(t *testing.T) {
	if os.Getuid() != 0 {
		t.Fatal("this test needs root to change file ownership")
	}
	fx := newFixture(t)
	content := random(1000)
	fx.server.files["/file"] = content
	spec := fx.image("debian", "/file", content)
	spec.Boot, spec.Kernel = metalv1.BootKernel, fx.source("/file", content)
	files, err := fx.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	out, err := exec.CommandContext(t.Context(), "stat", "-c", "%g", files.RootFS, files.Kernel, filepath.Dir(files.RootFS)).Output()
	if err != nil || string(out) != "200000\n200000\n200000\n" {
		t.Errorf("groups: %s %v", out, err)
	}
}
