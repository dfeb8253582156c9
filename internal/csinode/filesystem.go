package csinode

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"k8s.io/mount-utils"

	"freehold.dev/freehold/internal/csinode/capability"
)

// What a device can hold besides a supported file system.
const (
	blank       = "nothing"
	unknownData = "unrecognized data"
)

// content returns the file system on d, blank or unknownData.
func (d device) content() (string, error) {
	const (
		probeSize      = 16 << 20 // the smallest volume
		extMagicOffset = 1080
	)
	file, err := os.Open(string(d))
	if err != nil {
		return "", fmt.Errorf("open the disk: %w", err)
	}
	defer func() { _ = file.Close() }()
	start := make([]byte, probeSize)
	switch _, err := io.ReadFull(file, start); {
	case err != nil:
		return "", fmt.Errorf("read %s: %w", d, err)
	case bytes.HasPrefix(start, []byte("XFSB")):
		return capability.XFS, nil
	case bytes.HasPrefix(start[extMagicOffset:], []byte{0x53, 0xef}):
		return capability.Ext4, nil
	case bytes.Count(start, []byte{0}) == len(start):
		return blank, nil
	}
	return unknownData, nil
}

// ensureFileSystem returns the type of the file system on d. It formats only a blank device, and so never
// one whose superblock is damaged. An empty fsType accepts either type.
func (d device) ensureFileSystem(ctx context.Context, fsType string) (string, error) {
	found, err := d.content()
	wrongType := fsType != "" && found != fsType
	switch {
	case err != nil:
		return "", err
	case found == blank && fsType == capability.XFS:
		return fsType, runTool(ctx, "mkfs.xfs", "-q", string(d))
	case found == blank:
		// Without these options, a small volume would keep 1 KiB blocks however much it grows.
		return capability.Ext4, runTool(ctx, "mkfs.ext4", "-q", "-m0", "-b4096", "-i16384", string(d))
	case found == unknownData || wrongType:
		return "", status.Errorf(codes.FailedPrecondition, "the volume holds %s instead of %s, and is not formatted again; "+
			"correct fsType, repair the volume or, if it was never used, delete its claim", found, cmp.Or(fsType, capability.Ext4))
	}
	return found, nil
}

// checkExt4 makes the repairs that are safe without an operator. Like the mounter of Kubernetes, it returns an
// error only if damage remains, and not if the check cannot run, as when another namespace has d mounted.
func (p *Plugin) checkExt4(ctx context.Context, d device) error {
	const corrected, uncorrected = 1, 4 // bits of e2fsck's exit code
	output, err := exec.CommandContext(context.WithoutCancel(ctx), "e2fsck", "-p", string(d)).CombinedOutput()
	exit, exited := errors.AsType[*exec.ExitError](err)
	switch {
	case exited && exit.Exited() && exit.ExitCode()&uncorrected != 0:
		return status.Errorf(codes.FailedPrecondition, "the file system is damaged; stop the pod, attach the volume to another VM, and run e2fsck there: %.1000s",
			bytes.TrimSpace(output))
	case exited && exit.ExitCode() == corrected:
		p.cfg.Logger.InfoContext(ctx, "repaired the file system", "device", d, "output", string(output))
	case err != nil:
		p.cfg.Logger.WarnContext(ctx, "cannot check the file system", "device", d, "error", err, "output", string(output))
	}
	return nil
}

// growFileSystem grows the file system that is mounted at path to the size of d.
func (d device) growFileSystem(ctx context.Context, path string) error {
	var stats unix.Statfs_t
	if err := unix.Statfs(path, &stats); err != nil {
		return fmt.Errorf("identify the file system at %s: %w", path, err)
	}
	if stats.Type == unix.XFS_SUPER_MAGIC {
		return runTool(ctx, "xfs_growfs", "-d", path)
	}
	return runTool(ctx, "resize2fs", string(d))
}

// runTool lets the tool finish even if ctx is canceled, so that it leaves no half-made file system.
func runTool(ctx context.Context, name string, args ...string) error {
	output, err := exec.CommandContext(context.WithoutCancel(ctx), name, args...).CombinedOutput()
	if err != nil {
		return status.Errorf(codes.Internal, "%s: %v: %s", name, err, bytes.TrimSpace(output))
	}
	return nil
}

// syscallMounter replaces the two methods that would run mount(8) and umount(8).
type syscallMounter struct{ mount.Interface }

// mountFlags has the options that are not passed to the file system.
var mountFlags = map[string]uintptr{
	"defaults": 0, "rw": 0, "async": 0, "atime": 0, "dev": 0, "exec": 0, "suid": 0,
	"bind": unix.MS_BIND, "remount": unix.MS_REMOUNT, "ro": unix.MS_RDONLY, "sync": unix.MS_SYNCHRONOUS, "dirsync": unix.MS_DIRSYNC,
	"nodev": unix.MS_NODEV, "noexec": unix.MS_NOEXEC, "nosuid": unix.MS_NOSUID, "lazytime": unix.MS_LAZYTIME,
	"noatime": unix.MS_NOATIME, "nodiratime": unix.MS_NODIRATIME, "relatime": unix.MS_RELATIME, "strictatime": unix.MS_STRICTATIME,
}

func (syscallMounter) Mount(source, target, fsType string, options []string) error {
	var flags uintptr
	var data []string
	for option := range strings.SplitSeq(strings.Join(options, ","), ",") {
		flag, generic := mountFlags[option]
		flags |= flag
		if !generic {
			data = append(data, option)
		}
	}
	if err := unix.Mount(source, target, fsType, flags, strings.Join(data, ",")); err != nil {
		return status.Errorf(codes.Internal, "mount %s at %s with options %q: %v", source, target, options, err)
	}
	return nil
}

func (syscallMounter) Unmount(target string) error {
	if err := unix.Unmount(target, 0); err != nil {
		return status.Errorf(codes.Internal, "unmount %s: %v", target, err)
	}
	return nil
}
