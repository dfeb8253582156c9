//go:build integration

package qcow2_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
)

func currentUser() qcow2.User { return qcow2.User{UID: os.Getuid(), GID: os.Getgid()} }

func qemuImg(t testing.TB, args ...string) []byte {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), "qemu-img", args...).Output()
	if err != nil {
		if exit, ok := errors.AsType[*exec.ExitError](err); ok {
			t.Fatalf("qemu-img %v: %v: %s", args, err, exit.Stderr)
		}
		t.Fatalf("qemu-img %v: %v", args, err)
	}
	return out
}

func TestCreate(t *testing.T) {
	dir := t.TempDir()
	base := filepath.Join(dir, "base")
	if err := os.WriteFile(base, bytes.Repeat([]byte("freehold"), 64<<10), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, size := range []int64{512 << 10, 1 << 30, 513 << 20, 8 << 40} {
		path := filepath.Join(dir, "overlay")
		if err := qcow2.Create(path, size, "base", image.Raw, nil); err != nil {
			t.Fatal(err)
		}
		var info struct {
			Size          int64  `json:"virtual-size"`
			Actual        int64  `json:"actual-size"`
			Backing       string `json:"backing-filename"`
			BackingFormat string `json:"backing-filename-format"`
		}
		if err := json.Unmarshal(qemuImg(t, "info", "--output=json", path), &info); err != nil {
			t.Fatal(err)
		}
		if info.Size != size || info.Backing != "base" || info.BackingFormat != "raw" {
			t.Errorf("qemu-img info = %+v for an overlay of %d bytes", info, size)
		}
		qemuImg(t, "check", "-q", path)
		h, err := qcow2.Read(path)
		if err != nil || h.Bytes != size || h.Backing != "base" || h.BackingFormat != "raw" {
			t.Errorf("Read: %+v, %v", h, err)
		}
		if size < 2<<30 {
			qemuImg(t, "compare", "-q", "-f", "raw", "-F", "qcow2", base, path)
		}
		if err := qcow2.Create(path, size, "", "", nil); !errors.Is(err, os.ErrExist) {
			t.Errorf("an existing file was overwritten: %v", err)
		}
		os.Remove(path)
	}
}

func TestRead(t *testing.T) {
	dir := t.TempDir()
	secret := filepath.Join(dir, "secret")
	if err := os.WriteFile(secret, make([]byte, 1<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	file := func(name string) string { return filepath.Join(dir, name) }
	qemuImg(t, "create", "-q", "-f", "qcow2", file("plain"), "3G")
	qemuImg(t, "create", "-q", "-f", "qcow2", "-o", "compat=0.10", file("old"), "3G")
	qemuImg(t, "create", "-q", "-f", "qcow2", "-o", "extended_l2=on,cluster_size=2M", file("subclusters"), "3T")
	qemuImg(t, "create", "-q", "-f", "qcow2", "-o", "compression_type=zstd,cluster_size=512", file("zstd"), "64M")
	qemuImg(t, "create", "-q", "-f", "qcow2", "-b", secret, "-F", "raw", file("backed"), "1M")
	qemuImg(t, "create", "-q", "-f", "qcow2", "-o", "data_file="+file("data"), file("external"), "1M")
	qemuImg(t, "create", "-q", "-f", "qcow2", "--object", "secret,id=s,data=x", "-o", "encrypt.format=aes,encrypt.key-secret=s", file("encrypted"), "1M")
	qemuImg(t, "create", "-q", "-f", "qcow2", file("snapshots"), "1M")
	qemuImg(t, "snapshot", "-q", "-c", "one", file("snapshots"))

	for name, want := range map[string]string{
		"plain": "", "old": "", "subclusters": "", "zstd": "",
		"backed": "backing file", "external": "external file", "encrypted": "encrypted", "snapshots": "internal snapshots",
	} {
		h, err := qcow2.Read(file(name))
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		info, err := os.Stat(file(name))
		if err != nil {
			t.Fatal(err)
		}
		reason, ok := h.Standalone(info.Size())
		if ok != (want == "") || !strings.Contains(reason, want) {
			t.Errorf("%s: %t, %q", name, ok, reason)
		}
		if ok {
			if err := qcow2.Check(t.Context(), currentUser(), file(name)); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			if reason, ok := h.Standalone(300); ok {
				t.Errorf("truncated %s was accepted: %q", name, reason)
			}
		}
	}
}

func TestCheckDetectsCorruption(t *testing.T) {
	path := filepath.Join(t.TempDir(), "disk")
	qemuImg(t, "create", "-q", "-f", "qcow2", path, "1G")
	raw := filepath.Join(t.TempDir(), "raw")
	if err := os.WriteFile(raw, bytes.Repeat([]byte{1}, 4<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	qemuImg(t, "convert", "-O", "qcow2", raw, path)
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(path, info.Size()-2<<20); err != nil {
		t.Fatal(err)
	}
	if err := qcow2.Check(t.Context(), currentUser(), path); !errors.Is(err, qcow2.ErrFormat) {
		t.Errorf("Check of a truncated file = %v, want ErrFormat", err)
	}
}

func TestQemuImgRunsUnprivileged(t *testing.T) {
	if os.Getuid() != 0 {
		t.Fatal("this test needs root, as the host daemon does")
	}
	dir, err := os.MkdirTemp("/tmp", "qcow2")
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	user := qcow2.User{UID: 200001, GID: 200000}
	path, secret := filepath.Join(dir, "disk"), filepath.Join(dir, "secret")
	if err := errors.Join(os.Chmod(dir, 0o711), os.WriteFile(secret, make([]byte, 1<<20), 0o600)); err != nil {
		t.Fatal(err)
	}
	own := func(f *os.File) error { return f.Chown(user.UID, user.GID) }
	to := filepath.Join(dir, "to")
	if err := errors.Join(qcow2.Create(path, 1<<20, "secret", image.Raw, own), qcow2.Create(to, 1<<20, "", "", own)); err != nil {
		t.Fatal(err)
	}
	if err := qcow2.Flatten(t.Context(), user, path, image.QCOW2, to); err == nil {
		t.Error("qemu-img read a root-only backing file")
	}
	if err := os.Chown(secret, user.UID, user.GID); err != nil {
		t.Fatal(err)
	}
	if err := qcow2.Flatten(t.Context(), user, path, image.QCOW2, to); err != nil {
		t.Error(err)
	}
}
