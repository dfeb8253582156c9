//go:build integration

package library_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

const samples = "../../../kernel/diskimage/testdata/"

func TestForeignDisksAreConvertedOnEachHost(t *testing.T) {
	dir := t.TempDir()
	raw := filepath.Join(dir, "raw")
	if err := os.WriteFile(raw, append(random(mib), make([]byte, 3*mib+512)...), 0o600); err != nil {
		t.Fatal(err)
	}
	convert := func(flags string) []byte { return qemuImage(t, "qemu-img convert -O "+flags+" "+raw+" {}") }
	stream := convert("vmdk -o subformat=streamOptimized")
	if err := os.WriteFile(filepath.Join(dir, "app-disk001.vmdk"), gzipped(t, stream), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, served := range map[string][]byte{
		"sparse":  convert("vmdk"),
		"stream":  stream,
		"dynamic": zstded(t, convert("vhdx -o block_size=1M")),
		"fixed":   convert("vhdx -o block_size=1M,subformat=fixed"),
		"ova":     qemuImage(t, "tar -cf {} -C "+samples+" virtualbox.ovf -C "+dir+" app-disk001.vmdk"),
	} {
		t.Run(name, func(t *testing.T) {
			source, target := newFixture(t), newFixture(t)
			source.server.files["/disk"] = served
			spec := source.image(name, "/disk", served)
			var exported []string
			for _, fx := range []*fixture{source, target} {
				fx.config.MaxBytes = 32 * mib
				fx.open()
				if fx == target {
					source.server.Close()
					transferred := t.TempDir()
					err := os.WriteFile(filepath.Join(transferred, filepath.Base(exported[0])), served, 0o600)
					if err := errors.Join(err, fx.lib.Import(spec, transferred, "")); err != nil {
						t.Fatal(err)
					}
				}
				files, err := fx.ensure(spec, "vm")
				if err != nil || files.Format != image.QCOW2 || files.VirtualBytes != 4*mib+512 {
					t.Fatalf("Ensure = %+v, %v", files, err)
				}
				if out, err := exec.Command("qemu-img", "compare", raw, files.RootFS).CombinedOutput(); err != nil {
					t.Errorf("%v: %s", err, out)
				}
				if entries, _ := os.ReadDir(filepath.Dir(files.RootFS)); len(entries) != 3 {
					t.Errorf("got %v, want the disk, its original and the record", entries)
				}
				fx.open()
				if exported = fx.lib.Export(spec); len(exported) != 1 {
					t.Fatalf("Export = %v", exported)
				}
				fx.wantContent(exported[0], served)
			}
		})
	}
	t.Run("no space", func(t *testing.T) {
		fx := newFixture(t)
		fx.totalMiB = 3
		fx.server.files["/disk"] = stream
		if _, err := fx.ensure(fx.image("a", "/disk", stream), "vm"); !errors.Is(err, vm.ErrInsufficientCapacity) {
			t.Errorf("Ensure = %v", err)
		}
		fx.wantEmpty()
	})
}
