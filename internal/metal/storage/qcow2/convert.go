package qcow2

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/metal/image"
)

// minConvertRate is the slowest rate, in bytes per second, that a conversion's deadline allows for.
const minConvertRate = 2 << 20

// Conversion describes how to turn an untrusted disk into qcow2.
type Conversion struct {
	From   string
	Format diskimage.Format
	// To is an existing file, which cannot grow beyond MaxBytes.
	To       string
	MaxBytes int64
}

// MaxFileBytes returns the largest size of a converted disk with the given amount of data.
func MaxFileBytes(virtualBytes, dataBytes int64) int64 {
	// A cluster of 64 KiB has 10 bytes of metadata.
	return dataBytes + virtualBytes/4096 + 4<<20
}

// Convert runs a conversion in a jail, where a disk that refers to another file or to a server finds
// nothing. It needs root. It returns [image.ErrIntegrity] if qemu-img rejects the disk. The result is no more
// trustworthy than the input.
func Convert(ctx context.Context, user User, c Conversion) error {
	limit := checkTimeout + time.Duration(c.MaxBytes/minConvertRate)*time.Second
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("timed out after %s", limit))
	defer cancel()
	j := newJail()
	j.files["/source"] = jailFile{path: c.From}
	j.files["/target"] = jailFile{path: c.To, writable: true}
	cmd, err := j.command(ctx, user, c.MaxBytes,
		"qemu-img", "convert", "-q", "-f", string(c.Format), "-O", string(image.QCOW2), "/source", "/target")
	if err != nil {
		return err
	}
	var stderr shortOutput
	cmd.Stderr = &stderr
	err = j.execute(ctx, "qemu-img convert", cmd)
	exit, exited := errors.AsType[*exec.ExitError](err)
	if !exited || ctx.Err() != nil {
		return err
	}
	// The output cannot contain a path of the host.
	output := strings.TrimSpace(string(stderr))
	for _, errno := range []syscall.Errno{syscall.ENOSPC, syscall.EDQUOT} {
		if strings.Contains(strings.ToLower(output), errno.Error()) {
			return fmt.Errorf("write the converted disk: %w", errno)
		}
	}
	if exit.ExitCode() == 1 && strings.HasPrefix(output, "qemu-img:") {
		return fmt.Errorf("%w: %q; export the disk again, or convert it to qcow2 yourself", image.ErrIntegrity, output)
	}
	return fmt.Errorf("%w: %q", err, output)
}

// shortOutput keeps the start of what is written to it.
type shortOutput []byte

func (o *shortOutput) Write(p []byte) (int, error) {
	const limit = 300
	*o = append(*o, p[:min(len(p), limit-len(*o))]...)
	return len(p), nil
}
