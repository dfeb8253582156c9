// Package backup writes and extracts backup archives.
//
// A backup is a Zstandard-compressed tar archive, optionally encrypted with age. Its first entry is
// a manifest with the digest of every other file.
package backup

import (
	"archive/tar"
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"filippo.io/age"
	"github.com/klauspost/compress/zstd"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

var (
	// ErrPassphrase means that the backup is encrypted, and the passphrase is missing or wrong.
	ErrPassphrase = errors.New("the backup is encrypted")
	// ErrCorrupt means that the file is truncated, corrupt or not a backup.
	ErrCorrupt = errors.New("file is corrupt or not a backup")
	// ErrVersion means that the backup has an older or newer format than this build supports.
	ErrVersion = errors.New("unsupported backup format")
)

// format is the version of the archive and of the files in it, including the database.
// CONTRIBUTING.md says when to increment it.
const format = 3

const manifestName = "manifest.json"

// Manifest lists the contents of a backup.
type Manifest struct {
	Format    int       `json:"format"`
	Program   string    `json:"program"`
	CreatedAt time.Time `json:"createdAt"`
	Files     []File    `json:"files"`
}

// File is a manifest entry.
type File struct {
	// Name is a slash-separated path relative to the data directory.
	Name   string `json:"name"`
	Size   int64  `json:"size"`
	SHA256 string `json:"sha256"`

	// open returns the contents.
	open func() (io.ReadCloser, error)
}

// Add adds the file at source under name. The file must not change until Write returns.
func (m *Manifest) Add(name, source string) error {
	return m.add(name, func() (io.ReadCloser, error) { return os.Open(source) })
}

// AddBytes adds a file with the given contents.
func (m *Manifest) AddBytes(name string, data []byte) {
	_ = m.add(name, func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(data)), nil }) // cannot fail
}

func (m *Manifest) add(name string, open func() (io.ReadCloser, error)) error {
	f, err := open()
	if err != nil {
		return fmt.Errorf("add %s to the backup: %w", name, err)
	}
	defer func() { _ = f.Close() }()
	sum := sha256.New()
	size, err := io.Copy(sum, f)
	if err != nil {
		return fmt.Errorf("hash %s: %w", name, err)
	}
	m.Files = append(m.Files, File{Name: name, Size: size, SHA256: hex.EncodeToString(sum.Sum(nil)), open: open})
	return nil
}

// Write atomically creates the backup at path with mode 0600. An empty passphrase disables
// encryption.
func (m *Manifest) Write(path, passphrase string) error {
	m.Format = format
	if err := atomicfile.WriteFunc(path, 0o600, func(w io.Writer) error { return m.stream(w, passphrase) }); err != nil {
		return fmt.Errorf("write the backup: %w", err)
	}
	return nil
}

func (m *Manifest) stream(w io.Writer, passphrase string) error {
	var sealed io.WriteCloser = nopCloser{w}
	if passphrase != "" {
		to, err := age.NewScryptRecipient(passphrase)
		if err != nil {
			return fmt.Errorf("derive encryption key: %w", err)
		}
		if sealed, err = age.Encrypt(w, to); err != nil {
			return fmt.Errorf("start encryption: %w", err)
		}
	}
	compressed, err := zstd.NewWriter(sealed)
	if err != nil {
		return fmt.Errorf("start compression: %w", err)
	}
	archive := tar.NewWriter(compressed)
	return errors.Join(m.pack(archive), archive.Close(), compressed.Close(), sealed.Close())
}

func (m *Manifest) pack(archive *tar.Writer) error {
	index, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return fmt.Errorf("encode manifest: %w", err)
	}
	if err := pack(archive, manifestName, int64(len(index)), bytes.NewReader(index)); err != nil {
		return fmt.Errorf("archive manifest: %w", err)
	}
	for _, file := range m.Files {
		f, err := file.open()
		if err != nil {
			return fmt.Errorf("archive %s: %w", file.Name, err)
		}
		if err := errors.Join(pack(archive, file.Name, file.Size, f), f.Close()); err != nil {
			return fmt.Errorf("archive %s: %w", file.Name, err)
		}
	}
	return nil
}

func pack(archive *tar.Writer, name string, size int64, content io.Reader) error {
	if err := archive.WriteHeader(&tar.Header{Name: name, Size: size, Mode: 0o600, Typeflag: tar.TypeReg}); err != nil {
		return err
	}
	_, err := io.Copy(archive, content)
	return err
}

type nopCloser struct{ io.Writer }

func (nopCloser) Close() error { return nil }

// ReadPassphrase returns the passphrase in the file at path, without trailing line breaks. If path is
// "-" and stdin is not nil, it reads stdin instead.
func ReadPassphrase(path string, stdin io.Reader) (string, error) {
	in := stdin
	if path != "-" || in == nil {
		f, err := os.Open(path)
		if err != nil {
			return "", err
		}
		defer func() { _ = f.Close() }()
		in = f
	}
	text, err := io.ReadAll(io.LimitReader(in, 64<<10))
	if err != nil {
		return "", fmt.Errorf("read passphrase: %w", err)
	}
	text = bytes.TrimRight(text, "\r\n")
	if len(text) == 0 {
		return "", errors.New("the passphrase is empty")
	}
	return string(text), nil
}

// ageHeader starts every age-encrypted file.
const ageHeader = "age-encryption.org/"

// Reader is an open backup whose manifest has been read.
type Reader struct {
	file         *os.File
	decompressed *zstd.Decoder
	archive      *tar.Reader
	manifest     Manifest
}

// Open opens the backup at path. It returns ErrVersion if the backup has another format.
func Open(path, passphrase string) (*Reader, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("open the backup: %w", err)
	}
	decompressed, err := decode(f, passphrase)
	if err != nil {
		_ = f.Close()
		return nil, err
	}
	r := &Reader{file: f, decompressed: decompressed, archive: tar.NewReader(decompressed)}
	if err := r.readManifest(); err != nil {
		defer r.Close()
		return nil, cmp.Or(r.verifyChecksum(), err)
	}
	return r, nil
}

// Close closes the backup.
func (r *Reader) Close() {
	r.decompressed.Close()
	_ = r.file.Close()
}

// Extract verifies and extracts the backup into an existing directory. On error, it may leave files
// there.
func (r *Reader) Extract(dir string) (*Manifest, error) {
	extractErr := r.extractFiles(dir)
	if err := cmp.Or(r.verifyChecksum(), extractErr); err != nil {
		return nil, err
	}
	return &r.manifest, nil
}

// verifyChecksum reads to the end of the stream, whose checksum is all that protects the manifest.
// Its error takes precedence, because a corrupt manifest can cause any other error.
func (r *Reader) verifyChecksum() error {
	if _, err := io.Copy(io.Discard, r.decompressed); err != nil {
		return fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return nil
}

// decode decrypts a backup, if it is encrypted, and decompresses it.
func decode(file io.Reader, passphrase string) (decompressed *zstd.Decoder, err error) {
	in := bufio.NewReader(file)
	content := io.Reader(in)
	if head, _ := in.Peek(len(ageHeader)); string(head) == ageHeader {
		if content, err = decrypt(in, passphrase); err != nil {
			return nil, err
		}
	}
	if decompressed, err = zstd.NewReader(content); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return decompressed, nil
}

func decrypt(in io.Reader, passphrase string) (io.Reader, error) {
	if passphrase == "" {
		return nil, fmt.Errorf("%w: a passphrase is required; use --passphrase-file", ErrPassphrase)
	}
	identity, err := age.NewScryptIdentity(passphrase)
	if err != nil {
		return nil, fmt.Errorf("derive decryption key: %w", err)
	}
	out, err := age.Decrypt(in, identity)
	if _, ok := errors.AsType[*age.NoIdentityMatchError](err); ok {
		return nil, fmt.Errorf("%w: incorrect passphrase", ErrPassphrase)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return out, nil
}

func (r *Reader) readManifest() error {
	head, err := r.archive.Next()
	if err != nil || head.Name != manifestName {
		return fmt.Errorf("%w: missing manifest", ErrCorrupt)
	}
	if err := json.NewDecoder(io.LimitReader(r.archive, 64<<20)).Decode(&r.manifest); err != nil {
		return fmt.Errorf("%w: decode manifest: %w", ErrCorrupt, err)
	}
	if r.manifest.Format != format {
		return fmt.Errorf("%w: found version %d, but this build supports only version %d; restore and run it with the build that wrote it (%s)",
			ErrVersion, r.manifest.Format, format, r.manifest.Program)
	}
	return nil
}

func (r *Reader) extractFiles(dir string) error {
	for _, want := range r.manifest.Files {
		if head, err := r.archive.Next(); err != nil || head.Name != want.Name || head.Size != want.Size {
			return fmt.Errorf("%w: %s is missing", ErrCorrupt, want.Name)
		}
		if err := want.extract(r.archive, dir); err != nil {
			return err
		}
	}
	return filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.IsDir() {
			return err
		}
		return atomicfile.SyncDir(path)
	})
}

func (want File) extract(content io.Reader, dir string) error {
	if !filepath.IsLocal(filepath.FromSlash(want.Name)) {
		return fmt.Errorf("%w: path %q escapes the target directory", ErrCorrupt, want.Name)
	}
	path := filepath.Join(dir, filepath.FromSlash(want.Name))
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return fmt.Errorf("extract %s: %w", want.Name, err)
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("extract %s: %w", want.Name, err)
	}
	sum := sha256.New()
	_, err = io.Copy(io.MultiWriter(f, sum), content)
	var diskErr *os.PathError
	if err != nil && !errors.As(err, &diskErr) {
		err = fmt.Errorf("%w: %s: %w", ErrCorrupt, want.Name, err)
	}
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	if hex.EncodeToString(sum.Sum(nil)) != want.SHA256 {
		return fmt.Errorf("%w: checksum mismatch for %s", ErrCorrupt, want.Name)
	}
	return nil
}
