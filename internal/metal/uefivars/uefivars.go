// Package uefivars copies the UEFI variables of a running guest to its shared storage pool. A [Saver] runs beside the
// storage daemon of the boot disk, so it depends neither on metald nor on which host owns the VM's record.
//
// Two rules keep an older copy from replacing a newer one:
//
//   - A writer chooses its version in the pool before it reads the file. See [ceph.Client.PutCurrent].
//   - A Saver writes only while it has a permit, which it also reads after it has chosen the version. The source of a
//     migration revokes its permit before the destination may run the guest.
package uefivars

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"time"

	"freehold.dev/freehold/internal/metal/fsutil"
)

// pollInterval is how often a Saver checks the file. It also limits the work that one guest can cause.
const pollInterval = time.Second

// Copy is the content of the object in the pool.
type Copy struct {
	Variables []byte
	// Migration is set if the destination of that migration has saved the copy.
	Migration string
}

// Encode compresses c, and adds a checksum.
func (c Copy) Encode() ([]byte, error) {
	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	w.Comment = c.Migration
	_, err := w.Write(c.Variables)
	if err := errors.Join(err, w.Close()); err != nil {
		return nil, fmt.Errorf("compress the UEFI variables: %w", err)
	}
	return compressed.Bytes(), nil
}

// Decode reverses [Copy.Encode]. It returns an error if data is damaged, or if the variables exceed maxBytes.
func Decode(data []byte, maxBytes int64) (Copy, error) {
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err != nil {
		return Copy{}, fmt.Errorf("decompress the UEFI variables: %w", err)
	}
	variables, err := io.ReadAll(io.LimitReader(r, maxBytes+1))
	if err != nil {
		return Copy{}, fmt.Errorf("decompress the UEFI variables: %w", err)
	}
	if int64(len(variables)) > maxBytes {
		return Copy{}, fmt.Errorf("the UEFI variables exceed %d KiB", maxBytes>>10)
	}
	return Copy{Variables: variables, Migration: r.Comment}, nil
}

// permit is the content of the file that lets a Saver write. It is not synced, because no Saver survives a reboot.
type permit struct {
	Migration string `json:"migration,omitempty"`
	// Outdated is the version of the file that the migration has delivered. The source may have saved a later one.
	// QEMU rewrites the file from the guest's memory when it first runs the guest.
	Outdated string `json:"outdated,omitempty"`
}

func permitPath(path string) string { return path + ".permit" }

func readPermit(path string) (p permit, ok bool) {
	data, err := os.ReadFile(permitPath(path))
	ok = err == nil && json.Unmarshal(data, &p) == nil
	return p, ok
}

// Permit lets a Saver save the variables at path. If a migration is bringing the guest to this host, pass its ID.
// Permit is idempotent, and does nothing if the directory of path does not exist.
func Permit(path, migration string) error {
	p, ok := readPermit(path)
	if ok && p.Migration == migration {
		return nil
	}
	p.Migration = migration
	if migration != "" {
		p.Outdated, _ = versionOf(path)
	}
	data, _ := json.Marshal(p) // plain data, always encodable
	next := permitPath(path) + ".new"
	err := os.WriteFile(next, data, 0o600)
	if err == nil {
		err = os.Rename(next, permitPath(path))
	}
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("write the permit to save the UEFI variables: %w", err)
	}
	return nil
}

// Revoke undoes Permit. Once it returns, no write of a Saver can replace one that starts later.
func Revoke(path string) error {
	if err := fsutil.Remove(permitPath(path)); err != nil {
		return fmt.Errorf("revoke the permit to save the UEFI variables: %w", err)
	}
	return nil
}

// versionOf identifies the content of a file, or returns "" if it is missing. settled is false while the file is so
// recent that another write could leave its version unchanged.
func versionOf(path string) (version string, settled bool) {
	info, err := os.Lstat(path)
	if err != nil {
		return "", false
	}
	return fmt.Sprint(info.ModTime().UnixNano()), time.Since(info.ModTime()).Abs() >= fsutil.TimestampTick
}

// Saver keeps the copy in the pool current.
type Saver struct {
	// Path is the file that QEMU writes to. It has at most MaxBytes.
	Path     string
	MaxBytes int64
	// Put replaces the copy, as [ceph.Client.PutCurrent] does.
	Put    func(ctx context.Context, read func() ([]byte, error)) error
	Logger *slog.Logger
}

// Run saves each change until ctx is done. It retries after any error.
func (s Saver) Run(ctx context.Context) {
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()
	var saved string
	var failing bool
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		version, settled := versionOf(s.Path)
		_, permitted := s.permitFor(version)
		if !permitted || version == saved {
			continue
		}
		err := s.Put(ctx, s.read)
		if err != nil && !failing {
			s.Logger.WarnContext(ctx, "failed to save the UEFI variables; retrying", "error", err)
		}
		failing = err != nil
		saved = ""
		if settled && !failing {
			saved = version
		}
	}
}

// permitFor returns the permit, and whether it covers a version of the file.
func (s Saver) permitFor(version string) (permit, bool) {
	p, ok := readPermit(s.Path)
	return p, ok && version != "" && version != p.Outdated
}

func (s Saver) read() ([]byte, error) {
	version, _ := versionOf(s.Path)
	p, permitted := s.permitFor(version)
	if !permitted {
		return nil, errors.New("the guest no longer runs on this host")
	}
	variables, err := fsutil.ReadUntrusted(s.Path, s.MaxBytes)
	if err != nil {
		return nil, fmt.Errorf("read the UEFI variables: %w", err)
	}
	return Copy{Variables: variables, Migration: p.Migration}.Encode()
}
