package fsutil

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

func TestReadUntrusted(t *testing.T) {
	dir := t.TempDir()
	err := errors.Join(
		os.WriteFile(dir+"/good", []byte("1234"), 0o600), os.WriteFile(dir+"/large", []byte("12345"), 0o600),
		os.Symlink("good", dir+"/link"), syscall.Mkfifo(dir+"/pipe", 0o600))
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{"good": "1234", "large": "", "link": "", "pipe": "", ".": ""} {
		if got, err := ReadUntrusted(filepath.Join(dir, name), 4); string(got) != want || (err != nil) != (want == "") {
			t.Errorf("%s has %q, want %q: %v", name, got, want, err)
		}
	}
}

func TestDiskUsageSkipsDirectoriesOfOtherUsers(t *testing.T) {
	dir := t.TempDir()
	root, err := os.OpenRoot(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer root.Close()
	tooLong := "tpm" + strings.Repeat("/"+strings.Repeat("x", 250), 20)
	if err := root.MkdirAll(tooLong, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := root.Chown("tpm", os.Geteuid()+1, -1); err != nil {
		t.Skipf("needs root: %v", err)
	}
	if _, err := DiskUsage(t.Context(), dir); err != nil {
		t.Error(err)
	}
}
