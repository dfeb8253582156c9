package library

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"

	"github.com/google/renameio/v2"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
)

// File names in an image directory.
const (
	rootfs     = "rootfs"
	kernel     = "kernel"
	initrd     = "initrd"
	recordName = "image.json"

	// partSuffix marks a download that has not been verified.
	partSuffix = ".part"
	// originalSuffix marks a download that is kept next to the file that was decompressed or converted from
	// it. It is kept when the spec has its digest, because another host could not verify the other file.
	originalSuffix = ".original"
)

// record is the content of image.json.
type record struct {
	Ref          string                `json:"ref"`
	Files        map[string]fileRecord `json:"files"`
	Format       image.Format          `json:"format"`
	VirtualBytes int64                 `json:"virtual_bytes"`
	Cache        bool                  `json:"cache"`
}

// fileRecord describes a verified artifact.
type fileRecord struct {
	Bytes int64 `json:"bytes"`
	// DownloadSHA256 is the digest of the file as it was served.
	DownloadSHA256 string `json:"download_sha256"`
	// ContentSHA256 is the digest of the stored file, which differs if it was decompressed. It is empty
	// for a converted disk, whose bytes can vary between hosts.
	ContentSHA256 string `json:"content_sha256"`
}

func (s fileRecord) hasDigest(digest string) bool {
	return s.DownloadSHA256 == digest || s.ContentSHA256 == digest
}

func sameDigests(a, b metalv1.ImageSpec) bool {
	return maps.EqualFunc(image.Sources(a), image.Sources(b), func(x, y metalv1.ImageSource) bool { return x.SHA256 == y.SHA256 })
}

func urlsOf(spec metalv1.ImageSpec) string {
	all := image.Sources(spec)
	return strings.Join([]string{all[rootfs].URL, all[kernel].URL, all[initrd].URL}, "\n")
}

func (r *record) matches(spec metalv1.ImageSpec) bool {
	return maps.EqualFunc(r.Files, image.Sources(spec), func(f fileRecord, src metalv1.ImageSource) bool { return f.hasDigest(src.SHA256) })
}

// files returns the paths of the image's files, after checking their sizes.
func (r *record) files(dir string, spec metalv1.ImageSpec) (image.Files, error) {
	if err := r.check(dir); err != nil {
		return image.Files{}, err
	}
	f := image.Files{RootFS: filepath.Join(dir, rootfs), Format: r.Format, VirtualBytes: r.VirtualBytes}
	if spec.Kernel != nil {
		f.Kernel = filepath.Join(dir, kernel)
	}
	if spec.Initrd != nil {
		f.Initrd = filepath.Join(dir, initrd)
	}
	return f, nil
}

func (r *record) check(dir string) error {
	for name, s := range r.Files {
		info, err := os.Stat(filepath.Join(dir, name))
		if err != nil {
			return fmt.Errorf("stat %s: %w", name, fsutil.StripPath(err))
		}
		if info.Size() != s.Bytes {
			return fmt.Errorf("%s is %d bytes, expected %d", name, info.Size(), s.Bytes)
		}
	}
	return nil
}

func (r *record) allocated(dir string) (sum int64) {
	for name := range r.Files {
		sum += artifactUsage(filepath.Join(dir, name))
	}
	return sum
}

// artifactUsage returns the disk usage of an artifact and its original, in bytes.
func artifactUsage(path string) int64 {
	return fsutil.Allocated(path) + fsutil.Allocated(path+originalSuffix)
}

func readRecord(dir string) (*record, error) {
	data, err := os.ReadFile(filepath.Join(dir, recordName))
	if err != nil {
		return nil, fmt.Errorf("read image record: %w", fsutil.StripPath(err))
	}
	r := &record{}
	if err := json.Unmarshal(data, r); err != nil {
		return nil, fmt.Errorf("decode image record: %w", err)
	}
	knownFormat := r.Format == image.Raw || r.Format == image.QCOW2
	if r.Ref == "" || r.VirtualBytes <= 0 || !knownFormat {
		return nil, errors.New("invalid image record")
	}
	return r, r.check(dir)
}

func (r *record) write(dir string, gid int) error { return writeJSON(dir, recordName, r, gid) }

// writeJSON atomically writes v to a file that is read-only for the group.
func writeJSON(dir, name string, v any, gid int) error {
	data, err := json.Marshal(v)
	if err != nil {
		return fmt.Errorf("encode %s: %w", name, err)
	}
	f, err := renameio.NewPendingFile(filepath.Join(dir, name), renameio.WithTempDir(dir))
	if err != nil {
		return err
	}
	defer func() { _ = f.Cleanup() }()
	_, err = f.Write(data)
	if err = errors.Join(err, shareReadOnly(f.File, gid)); err != nil {
		return err
	}
	return errors.Join(f.CloseAtomicallyReplace(), fsutil.Sync(dir))
}

// shareReadOnly makes f read-only and readable by the group.
func shareReadOnly(f *os.File, gid int) error {
	return errors.Join(fsutil.Chown(f, 0, gid), f.Chmod(0o440))
}
