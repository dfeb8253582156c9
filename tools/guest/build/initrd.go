package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// modules lists the kernel modules in load order.
var modules = []string{
	"virtio_ring", "virtio", "virtio_pci_legacy_dev", "virtio_pci_modern_dev", "virtio_pci", "virtio_mmio",
	"virtio_blk", "failover", "net_failover", "virtio_net", "virtio_console", "virtio-rng", "virtio_balloon",
	"button", "evdev", "qemu_fw_cfg", "cdrom", "isofs",
}

// scsiModules are loaded only by tests of volumes.
var scsiModules = []string{"scsi_common", "scsi_mod", "sd_mod", "virtio_scsi"}

// writeInitrd builds an initramfs with init and the modules. It is uncompressed, because
// decompression is slow under emulation.
func writeInitrd(ctx context.Context, to string, d debian, version string) error {
	compile := exec.CommandContext(ctx, "go", "build", "-trimpath", "-buildvcs=false", "-ldflags", "-s -w", "-o", to+".init",
		"freehold.dev/freehold/tools/guest/init")
	compile.Env = append(os.Environ(), "CGO_ENABLED=0", "GOOS=linux", "GOARCH=amd64")
	if output, err := compile.CombinedOutput(); err != nil {
		return fmt.Errorf("go build: %w\n%s", err, output)
	}
	defer os.Remove(to + ".init")
	executable, err := os.ReadFile(to + ".init")
	if err != nil {
		return fmt.Errorf("read init: %w", err)
	}
	paths, err := modulePaths(d.path("lib/modules/" + version))
	if err != nil {
		return fmt.Errorf("list the kernel modules: %w", err)
	}
	var archive cpio
	for _, subdir := range []string{"dev", "proc", "sys", "sysroot"} {
		archive.add(subdir, 0o40755, nil)
	}
	archive.add("init", 0o100755, executable)
	if err := errors.Join(archive.addModules("modules", modules, paths), archive.addModules("scsi-modules", scsiModules, paths)); err != nil {
		return err
	}
	archive.add("TRAILER!!!", 0, nil)
	return os.WriteFile(to, archive.data, 0o644)
}

// modulePaths maps the names of the kernel's modules to their files.
func modulePaths(dir string) (map[string]string, error) {
	paths := map[string]string{}
	err := filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		if name, ok := strings.CutSuffix(filepath.Base(path), ".ko"); ok {
			paths[name] = path
		}
		return err
	})
	return paths, err
}

// cpio builds an archive in the "newc" format.
type cpio struct {
	data  []byte
	inode int
}

func (c *cpio) add(name string, mode int, content []byte) {
	c.inode++
	// magic, inode, mode, uid, gid, nlink, mtime, size, dev (2), rdev (2), name size, checksum, name
	header := fmt.Appendf(nil, "070701%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%s\x00",
		c.inode, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name)+1, 0, name)
	for _, part := range [][]byte{header, content} {
		c.data = append(c.data, part...)
		c.data = append(c.data, make([]byte, -len(part)&3)...) // Align to four bytes.
	}
}

func (c *cpio) addModules(dir string, names []string, paths map[string]string) error {
	c.add(dir, 0o40755, nil)
	for i, name := range names {
		content, err := os.ReadFile(paths[name])
		if err != nil {
			return fmt.Errorf("kernel module %s: %w", name, err)
		}
		// The prefix preserves the load order.
		c.add(fmt.Sprintf("%s/%02d-%s", dir, i, name), 0o100644, content)
	}
	return nil
}
