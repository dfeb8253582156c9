package backup

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"
)

func write(t *testing.T, path, text string) string {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// newBackup returns the path of a backup of two files that spans several zstd blocks.
func newBackup(t *testing.T, passphrase string) string {
	t.Helper()
	dir := t.TempDir()
	m := &Manifest{Program: "test", CreatedAt: time.Now().UTC()}
	for name, text := range map[string]string{"a.db": strings.Repeat("content ", 20000), "deep/er/key": "secret"} {
		if err := m.Add(name, write(t, filepath.Join(dir, filepath.Base(name)), text)); err != nil {
			t.Fatal(err)
		}
	}
	path := filepath.Join(dir, "backup")
	if err := m.Write(path, passphrase); err != nil {
		t.Fatal(err)
	}
	return path
}

func extract(path, passphrase, dir string) (*Manifest, error) {
	r, err := Open(path, passphrase)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	return r.Extract(dir)
}

func TestOpenRefusesOtherFormats(t *testing.T) {
	for _, version := range []int{format - 1, format + 1} {
		var archive bytes.Buffer
		m := &Manifest{Format: version, Program: "freehold v9"}
		if err := m.stream(&archive, ""); err != nil {
			t.Fatal(err)
		}
		_, err := Open(write(t, filepath.Join(t.TempDir(), "backup"), archive.String()), "")
		if !errors.Is(err, ErrVersion) || !strings.Contains(err.Error(), m.Program) {
			t.Errorf("format %d: got %v, want ErrVersion and the program that wrote it", version, err)
		}
	}
}

func TestRoundTrip(t *testing.T) {
	for _, passphrase := range []string{"", "correct horse"} {
		path, into := newBackup(t, passphrase), t.TempDir()
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("mode %v, %v", info.Mode(), err)
		}
		m, err := extract(path, passphrase, into)
		if err != nil || m.Program != "test" || len(m.Files) != 2 {
			t.Fatalf("%+v, %v", m, err)
		}
		if got, err := os.ReadFile(filepath.Join(into, "deep", "er", "key")); err != nil || string(got) != "secret" {
			t.Errorf("%q, %v", got, err)
		}
		if passphrase == "" {
			continue
		}
		for _, wrong := range []string{"", "battery staple"} {
			if _, err := extract(path, wrong, t.TempDir()); !errors.Is(err, ErrPassphrase) {
				t.Errorf("with %q: %v", wrong, err)
			}
		}
	}
}

func TestExtractDetectsCorruption(t *testing.T) {
	original := newBackup(t, "")
	whole, err := os.ReadFile(original)
	if err != nil {
		t.Fatal(err)
	}
	broken := func(change func([]byte) []byte) error {
		path := write(t, filepath.Join(t.TempDir(), "broken"), string(change(append([]byte{}, whole...))))
		_, err := extract(path, "", t.TempDir())
		return err
	}
	if err := broken(func(b []byte) []byte { return []byte("no backup") }); !errors.Is(err, ErrCorrupt) {
		t.Errorf("not a backup: %v", err)
	}
	for cut := 1; cut < len(whole); cut += 41 {
		if err := broken(func(b []byte) []byte { return b[:cut] }); !errors.Is(err, ErrCorrupt) {
			t.Errorf("truncated to %d of %d bytes: %v", cut, len(whole), err)
		}
	}
	want, err := extract(original, "", t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	for at := range whole {
		flipped := bytes.Clone(whole)
		flipped[at] ^= 4
		got, err := extract(write(t, original, string(flipped)), "", t.TempDir())
		// Some bits, such as those of the window size, do not affect the content.
		if !errors.Is(err, ErrCorrupt) && (err != nil || !reflect.DeepEqual(got, want)) {
			t.Errorf("byte %d: got %+v, %v", at, got, err)
		}
	}
}

func TestExtractRejectsPathTraversal(t *testing.T) {
	dir := t.TempDir()
	m := &Manifest{}
	if err := m.Add("../escaped", write(t, filepath.Join(dir, "x"), "x")); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(dir, "backup")
	if err := m.Write(path, ""); err != nil {
		t.Fatal(err)
	}
	into := filepath.Join(dir, "into")
	if err := os.Mkdir(into, 0o700); err != nil {
		t.Fatal(err)
	}
	if _, err := extract(path, "", into); !errors.Is(err, ErrCorrupt) {
		t.Errorf("%v", err)
	}
	if _, err := os.Stat(filepath.Join(dir, "escaped")); err == nil {
		t.Error("a file was written outside the directory")
	}
}
