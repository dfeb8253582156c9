package repository

import (
	"context"
	"crypto/hmac"
	"encoding/json"
	"errors"
	"fmt"

	"freehold.dev/freehold/internal/kernel/blob"
)

const (
	formatVersion = 1
	// maxManifestSize limits what is read before it can be authenticated. It suffices for 400 TiB.
	maxManifestSize = 64 << 20
)

// Manifest describes a complete backup. It does not depend on any other manifest.
type Manifest struct {
	Format int `json:"format"`
	ID
	Description json.RawMessage `json:"description,omitempty"`
	Disks       []Disk          `json:"disks,omitempty"`
	Files       []File          `json:"files,omitempty"`
	// DataBytes is the sum over all disks.
	DataBytes int64 `json:"dataBytes"`
	// AddedBytes is the stored size of the objects that the backup wrote, without this manifest.
	AddedBytes int64 `json:"addedBytes"`
}

// Disk is a disk in a backup.
type Disk struct {
	Name string `json:"name"`
	Size int64  `json:"size"`
	// DataBytes is the size of the blocks that are not zero.
	DataBytes int64 `json:"dataBytes"`
	// Segments are in ascending order. Those without data are left out.
	Segments []Segment `json:"segments,omitempty"`
}

// Segment refers to the index of a fixed range of a disk.
type Segment struct {
	Number int64 `json:"number"`
	Object
}

// File is a file in a backup.
type File struct {
	Name  string  `json:"name"`
	Size  int64   `json:"size"`
	Parts []*Part `json:"parts,omitempty"`
}

// Part is a piece of a file.
type Part struct {
	Object
	Hash []byte `json:"hash"`
}

// Disk returns the disk with the given name.
func (m *Manifest) Disk(name string) (Disk, bool) {
	for _, d := range m.Disks {
		if d.Name == name {
			return d, true
		}
	}
	return Disk{}, false
}

// File returns the file with the given name.
func (m *Manifest) File(name string) (File, bool) {
	for _, f := range m.Files {
		if f.Name == name {
			return f, true
		}
	}
	return File{}, false
}

type signedManifest struct {
	Backup json.RawMessage `json:"backup"`
	MAC    []byte          `json:"mac"`
}

// Manifest reads and authenticates the manifest of a backup. It returns ErrNotFound or ErrDamaged.
func (r *Repository) Manifest(ctx context.Context, id ID) (*Manifest, error) {
	if err := checkNames(id.Series, id.Name); err != nil {
		return nil, err
	}
	key := r.Location(id)
	data, err := r.get(ctx, key, maxManifestSize, nil)
	if errors.Is(err, blob.ErrNotFound) {
		return nil, fmt.Errorf("%w: %s", ErrNotFound, key)
	}
	if err == nil {
		data, err = r.decode(key, data)
	}
	if err != nil {
		return nil, err
	}
	var signed signedManifest
	if json.Unmarshal(data, &signed) != nil || !hmac.Equal(signed.MAC, r.sign(signed.Backup)) {
		return nil, fmt.Errorf("%w: %s was not written with the backup key", ErrDamaged, key)
	}
	var m Manifest
	if json.Unmarshal(signed.Backup, &m) != nil || m.Format != formatVersion {
		return nil, fmt.Errorf("read %s: format %d is not supported; upgrade Freehold", key, m.Format)
	}
	if m.ID != id {
		return nil, fmt.Errorf("%w: %s is a copy of %s", ErrDamaged, key, r.Location(m.ID))
	}
	return &m, nil
}

func (r *Repository) encodeManifest(m *Manifest) ([]byte, error) {
	data, err := json.Marshal(m)
	if err == nil {
		data, err = json.Marshal(signedManifest{Backup: data, MAC: r.sign(data)})
	}
	if err != nil {
		return nil, fmt.Errorf("encode manifest: %w", err)
	}
	if len(data) > maxManifestSize {
		return nil, fmt.Errorf("the manifest has %d bytes, but at most %d can be read", len(data), maxManifestSize)
	}
	return r.encode(data)
}
