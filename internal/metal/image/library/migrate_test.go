package library_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
)

// importFrom copies the files that source exports, changed by tamper, and imports them.
func (fx *fixture) importFrom(source *fixture, spec metalv1.ImageSpec, tamper func([]byte) []byte) {
	fx.t.Helper()
	dir := fx.t.TempDir()
	for _, path := range source.lib.Export(spec) {
		data, err := os.ReadFile(path)
		if err := errors.Join(err, os.WriteFile(filepath.Join(dir, filepath.Base(path)), tamper(data), 0o600)); err != nil {
			fx.t.Fatal(err)
		}
	}
	for range 2 {
		if err := fx.lib.Import(spec, dir, ""); err != nil {
			fx.t.Fatal(err)
		}
		fx.open()
	}
}

func TestImport(t *testing.T) {
	disk := random(100_000)
	packed, forged := gzipped(t, disk), random(100_001)
	intact := func(data []byte) []byte { return data }
	for name, c := range map[string]struct{ served, digested []byte }{
		"plain": {disk, disk}, "digest of the content": {packed, disk}, "digest of the download": {packed, packed},
	} {
		t.Run(name, func(t *testing.T) {
			source := newFixture(t)
			source.server.files["/d"] = c.served
			spec := source.image("debian", "/d", c.digested)
			want := func(fx *fixture) {
				t.Helper()
				files, err := fx.ensure(spec, "vm")
				if err != nil {
					t.Fatal(err)
				}
				fx.wantContent(files.RootFS, disk)
			}
			want(source)
			source.open()

			// A forgery is replaced by a download.
			fooled := newFixture(t)
			fooled.importFrom(source, spec, func([]byte) []byte { return forged })
			want(fooled)

			// The URL expires.
			source.server.set(func() { clear(source.server.files) })
			second, third := newFixture(t), newFixture(t)
			second.importFrom(source, spec, intact)
			want(second)
			third.importFrom(second, spec, intact)
			want(third)
			if got, want := third.pool.Used(), source.pool.Used(); got != want {
				t.Errorf("%d bytes are reserved after an import, and %d after a download and a restart", got, want)
			}

			for _, forgery := range [][]byte{forged, gzipped(t, forged), {}} {
				fx := newFixture(t)
				fx.importFrom(source, spec, func([]byte) []byte { return forgery })
				if _, err := fx.ensure(spec, "vm"); !errors.Is(err, image.ErrUnavailable) {
					t.Errorf("a forgery of %d bytes: %v", len(forgery), err)
				}
			}
		})
	}
}

// A source chooses the spec too, including its URLs, and can try several for one ref.
func TestKernelCannotBeForged(t *testing.T) {
	fx := newFixture(t)
	disk, kernel := random(1000), random(2000)
	packed := gzipped(t, kernel)
	fx.server.files = map[string][]byte{"/k": packed, "/twice": gzipped(t, packed), "/d": disk}
	spec := fx.image("debian", "/missing", disk)
	spec.Boot = metalv1.BootKernel
	fail := func(kernel *metalv1.ImageSource, want error) {
		t.Helper()
		spec.Kernel = kernel
		if _, err := fx.ensure(spec, "vm"); !errors.Is(err, want) {
			t.Fatalf("got %v, want %v", err, want)
		}
	}
	fail(fx.source("/twice", packed), image.ErrIntegrity)

	// The kernel is verified and kept, because the disk is only unavailable. A forgery overwrites it.
	fail(fx.source("/k", packed), image.ErrUnavailable)
	dir := t.TempDir()
	spec.Kernel = fx.source("/missing", disk)
	if err := errors.Join(os.WriteFile(filepath.Join(dir, "kernel"), gzipped(t, make([]byte, len(kernel))), 0o600), fx.lib.Import(spec, dir, "")); err != nil {
		t.Fatal(err)
	}
	fail(spec.Kernel, image.ErrUnavailable)

	spec.RootFS, spec.Kernel = fx.source("/d", disk), fx.source("/k", packed)
	files, err := fx.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	fx.wantContent(files.Kernel, kernel)
}
