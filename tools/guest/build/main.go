// Command build creates the guest image for VM tests from Debian packages and ../init:
//
//	vmlinuz       the kernel, as Debian ships it
//	initrd        the guest's init and the kernel modules that it loads
//	rootfs.qcow2  an ext4 root file system, for a VM that boots kernel and initrd directly
//	disk.qcow2    the same file system on a bootable disk, for UEFI and BIOS
//	SHA256SUMS    checksums of the files above
//
// It requires apt-get, dpkg-deb, mke2fs, qemu-img and go.
package main

import (
	"context"
	"crypto/sha256"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
)

func main() {
	out := flag.String("o", "build/guest", "output directory, which is replaced")
	packages := flag.String("packages", "build/guest-packages", "cache directory for downloaded packages")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := build(ctx, *out, *packages); err != nil {
		fmt.Fprintln(os.Stderr, "guest:", err)
		os.Exit(1)
	}
}

// build works in a temporary directory, so that an interrupted build leaves no partial output.
func build(ctx context.Context, out, packages string) error {
	out, err := filepath.Abs(out)
	if err != nil {
		return fmt.Errorf("resolve the output directory: %w", err)
	}
	if err := os.MkdirAll(filepath.Dir(out), 0o755); err != nil {
		return fmt.Errorf("create the parent of the output directory: %w", err)
	}
	work, err := os.MkdirTemp(filepath.Dir(out), ".guest-*")
	if err != nil {
		return fmt.Errorf("create the work directory: %w", err)
	}
	defer os.RemoveAll(work)
	debian, err := fetch(ctx, packages, filepath.Join(work, "debian"))
	if err != nil {
		return fmt.Errorf("fetch the packages: %w", err)
	}
	staging := filepath.Join(work, "out")
	if err := os.MkdirAll(staging, 0o755); err != nil {
		return fmt.Errorf("create the staging directory: %w", err)
	}
	vmlinuz, initrd := filepath.Join(staging, "vmlinuz"), filepath.Join(staging, "initrd")
	version, err := debian.kernel(vmlinuz)
	if err != nil {
		return err
	}
	if err := writeInitrd(ctx, initrd, debian, version); err != nil {
		return fmt.Errorf("write the initrd: %w", err)
	}
	rootfs := filepath.Join(work, "rootfs.raw")
	if err := writeRootFS(ctx, rootfs, filepath.Join(work, "root"), debian); err != nil {
		return fmt.Errorf("write the root file system: %w", err)
	}
	disk := filepath.Join(work, "disk.raw")
	if err := writeDisk(ctx, disk, debian, vmlinuz, initrd, rootfs); err != nil {
		return fmt.Errorf("write the bootable disk: %w", err)
	}
	for _, raw := range []string{rootfs, disk} {
		name := strings.TrimSuffix(filepath.Base(raw), ".raw") + ".qcow2"
		if err := run(ctx, "qemu-img", "convert", "-q", "-f", "raw", "-O", "qcow2", raw, filepath.Join(staging, name)); err != nil {
			return err
		}
	}
	if err := writeSums(staging, "vmlinuz", "initrd", "rootfs.qcow2", "disk.qcow2"); err != nil {
		return fmt.Errorf("write the checksums: %w", err)
	}
	if err := os.RemoveAll(out); err != nil {
		return fmt.Errorf("remove the previous output: %w", err)
	}
	return os.Rename(staging, out)
}

func writeSums(dir string, names ...string) error {
	var sums strings.Builder
	for _, name := range names {
		content, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			return err
		}
		fmt.Fprintf(&sums, "%x  %s\n", sha256.Sum256(content), name)
	}
	return os.WriteFile(filepath.Join(dir, "SHA256SUMS"), []byte(sums.String()), 0o644)
}

// run runs a command and includes its output in any error.
func run(ctx context.Context, name string, args ...string) error {
	if output, err := exec.CommandContext(ctx, name, args...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w\n%s", name, strings.Join(args, " "), err, output)
	}
	return nil
}

// copyFile copies the bytes and the mode.
func copyFile(to, from string) error {
	info, err := os.Stat(from)
	if err != nil {
		return err
	}
	content, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(to), 0o755); err != nil {
		return err
	}
	return os.WriteFile(to, content, info.Mode().Perm())
}
