package main

import (
	"context"
	"debug/elf"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/cenkalti/backoff/v7"
)

// packages lists the guest's Debian packages. Where a name differs between releases, the first
// available alternative is used.
var packages = [][]string{
	{"busybox-static"}, {"dropbear-bin"}, {"qemu-guest-agent"},
	{"systemd-boot-efi"}, {"grub-common"}, {"grub-pc-bin"},
	// Shared libraries.
	{"libc6"}, {"libcrypt1"}, {"libdevmapper1.02.1"}, {"libglib2.0-0t64", "libglib2.0-0"}, {"libgmp10"}, {"liblzma5"},
	{"libnuma1"}, {"libpcre2-8-0"}, {"libselinux1"}, {"libtomcrypt1"}, {"libtommath1"}, {"libudev1"}, {"liburing2"}, {"zlib1g"},
}

// debian is the directory that the packages are unpacked into.
type debian string

// fetch downloads missing packages to cache and unpacks all of them into dir. Retries update the
// package list first, because a stale list is the usual cause of failure.
func fetch(ctx context.Context, cache, dir string) (debian, error) {
	attempt := 0
	return backoff.Retry(ctx, func() (debian, error) {
		attempt++
		if attempt > 1 {
			if err := errors.Join(run(ctx, "apt-get", "-qq", "update"), os.RemoveAll(dir)); err != nil {
				return "", fmt.Errorf("prepare to retry: %w", err)
			}
		}
		return debian(dir), unpack(ctx, cache, dir)
	}, backoff.WithBackOff(backoff.NewConstantBackOff(5*time.Second)), backoff.WithMaxTries(4))
}

func unpack(ctx context.Context, cache, dir string) error {
	if err := os.MkdirAll(cache, 0o755); err != nil {
		return fmt.Errorf("create the package cache: %w", err)
	}
	kernel, err := kernelPackage(ctx)
	if err != nil {
		return err
	}
	args := []string{"-qq", "-o", "APT::Sandbox::User=root", "download", kernel}
	for _, alternatives := range packages {
		name, err := firstAvailable(ctx, alternatives)
		if err != nil {
			return err
		}
		args = append(args, name)
	}
	// apt-get skips files that already exist with the right size.
	get := exec.CommandContext(ctx, "apt-get", args...)
	get.Dir = cache
	if output, err := get.CombinedOutput(); err != nil {
		return fmt.Errorf("apt-get download: %w\n%s", err, output)
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return fmt.Errorf("create the package directory: %w", err)
	}
	// --print-uris omits files in the working directory, so run it in the empty one.
	list := exec.CommandContext(ctx, "apt-get", append([]string{"--print-uris"}, args...)...)
	list.Dir = dir
	addresses, err := list.Output()
	if err != nil {
		return fmt.Errorf("apt-get --print-uris download: %w", err)
	}
	// Each line is: 'URI' file size digest
	for line := range strings.Lines(string(addresses)) {
		fields := strings.Fields(line)
		if len(fields) < 2 {
			return fmt.Errorf("unexpected output from apt-get --print-uris: %q", line)
		}
		if err := run(ctx, "dpkg-deb", "-x", filepath.Join(cache, fields[1]), dir); err != nil {
			return err
		}
	}
	return nil
}

// kernelPackage resolves the linux-image-cloud-amd64 metapackage.
func kernelPackage(ctx context.Context) (string, error) {
	output, err := exec.CommandContext(ctx, "apt-cache", "depends", "linux-image-cloud-amd64").Output()
	if err != nil {
		return "", fmt.Errorf("apt-cache depends linux-image-cloud-amd64: %w", err)
	}
	for line := range strings.SplitSeq(string(output), "\n") {
		if name, ok := strings.CutPrefix(strings.TrimSpace(line), "Depends: linux-image-"); ok {
			return "linux-image-" + name, nil
		}
	}
	return "", errors.New("linux-image-cloud-amd64 depends on no kernel; is apt's package list empty?")
}

func firstAvailable(ctx context.Context, alternatives []string) (string, error) {
	for _, name := range alternatives {
		if exec.CommandContext(ctx, "apt-cache", "show", "--no-all-versions", name).Run() == nil {
			return name, nil
		}
	}
	return "", fmt.Errorf("package %s not found", strings.Join(alternatives, " or "))
}

func (d debian) path(name string) string { return filepath.Join(string(d), name) }

// kernel copies the kernel image and returns its version.
func (d debian) kernel(to string) (version string, err error) {
	found, err := filepath.Glob(d.path("boot/vmlinuz-*"))
	if err != nil {
		return "", fmt.Errorf("find the kernel image: %w", err)
	}
	if len(found) != 1 {
		return "", fmt.Errorf("expected one kernel image, found %d", len(found))
	}
	if err := copyFile(to, found[0]); err != nil {
		return "", fmt.Errorf("copy the kernel: %w", err)
	}
	return strings.TrimPrefix(filepath.Base(found[0]), "vmlinuz-"), os.Chmod(to, 0o644)
}

var libraryDirs = []string{"lib/x86_64-linux-gnu", "usr/lib/x86_64-linux-gnu", "lib64", "usr/lib64"}

// library returns the path of a shared library, which may be a symlink.
func (d debian) library(name string) (string, error) {
	for _, subdir := range libraryDirs {
		path := d.path(filepath.Join(subdir, name))
		if _, err := os.Stat(path); err == nil {
			return path, nil
		}
	}
	return "", fmt.Errorf("no package has %s", name)
}

// libraries returns the paths of a binary's transitive shared library dependencies.
func (d debian) libraries(executable string) ([]string, error) {
	var found []string
	seen := map[string]bool{}
	todo := []string{executable}
	for len(todo) > 0 {
		file, err := elf.Open(todo[0])
		if err != nil {
			return nil, fmt.Errorf("read the ELF file %s: %w", todo[0], err)
		}
		needed, err := file.ImportedLibraries()
		file.Close()
		if err != nil {
			return nil, fmt.Errorf("list the libraries of %s: %w", todo[0], err)
		}
		todo = todo[1:]
		for _, name := range needed {
			if seen[name] {
				continue
			}
			seen[name] = true
			path, err := d.library(name)
			if err != nil {
				return nil, err
			}
			found = append(found, path)
			todo = append(todo, path)
		}
	}
	return found, nil
}
