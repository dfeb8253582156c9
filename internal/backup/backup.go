// Package backup puts files into one file, and takes them out again whole or not at all.
//
// The file is a tar archive, compressed with Zstandard and, with a passphrase, encrypted by age. Its first entry tells
// what else is in it, with a digest of each.
package backup

import (
	"archive/tar"
	"bufio"
	"bytes"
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
)

var (
	// ErrPassphrase means that the backup is encrypted, and the passphrase is missing or wrong.
	ErrPassphrase = errors.New("the backup is encrypted")
	// ErrDamaged means that the file is no backup, or not a whole one.
	ErrDamaged = errors.New("the file is not a whole backup")
	// ErrNewer means that a newer program made the backup.
	ErrNewer = errors.New("the backup was made by a newer program")
)

// format of the archive that this program writes.
const format = 1

// manifestName is the first entry's.
const manifestName = "manifest.json"

// Manifest tells what is in a backup.
type Manifest struct {
	Format    int       `json:"format"`
	Program   string    `json:"program"`
	CreatedAt time.Time `json:"createdAt"`
	Files     []File    `json:"files"`
}

// File in a backup.
type File struct {
	// Name is a path with slashes, relative to the folder that was backed up.
	Name   string `json:"name"`
	Size   int64  `json:"size"`
	SHA256 string `json:"sha256"`

	// source is where the content is read.
	source string
}

// Add puts a file that does not change any more into the manifest.
func (m *Manifest) Add(name, source string) error {
	f, err := os.Open(source)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	sum := sha256.New()
	size, err := io.Copy(sum, f)
	if err != nil {
		return fmt.Errorf("read %s: %w", source, err)
	}
	m.Files = append(m.Files, File{Name: name, Size: size, SHA256: hex.EncodeToString(sum.Sum(nil)), source: source})
	return nil
}

// Write makes the backup at path, which is there whole or not at all, and readable by its owner alone. An empty
// passphrase encrypts nothing.
func (m *Manifest) Write(path, passphrase string) error {
	m.Format = format
	draft, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*") // mode 0600
	if err != nil {
		return fmt.Errorf("write the backup: %w", err)
	}
	defer func() { _ = os.Remove(draft.Name()) }()
	err = m.stream(draft, passphrase)
	if err := errors.Join(err, draft.Sync(), draft.Close()); err != nil {
		return fmt.Errorf("write the backup: %w", err)
	}
	if err := os.Rename(draft.Name(), path); err != nil {
		return fmt.Errorf("write the backup: %w", err)
	}
	return SyncFolder(filepath.Dir(path))
}

func (m *Manifest) stream(w io.Writer, passphrase string) error {
	var sealed io.WriteCloser = nopCloser{w}
	if passphrase != "" {
		to, err := age.NewScryptRecipient(passphrase)
		if err != nil {
			return err
		}
		if sealed, err = age.Encrypt(w, to); err != nil {
			return err
		}
	}
	packed, err := zstd.NewWriter(sealed)
	if err != nil {
		return err
	}
	archive := tar.NewWriter(packed)
	return errors.Join(m.pack(archive), archive.Close(), packed.Close(), sealed.Close())
}

func (m *Manifest) pack(archive *tar.Writer) error {
	index, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return err
	}
	if err := pack(archive, manifestName, int64(len(index)), bytes.NewReader(index)); err != nil {
		return err
	}
	for _, file := range m.Files {
		f, err := os.Open(file.source)
		if err != nil {
			return err
		}
		if err := errors.Join(pack(archive, file.Name, file.Size, f), f.Close()); err != nil {
			return err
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

// encrypted is how age's files begin.
const encrypted = "age-encryption.org/"

// Extract puts the files of the backup at path into an existing folder, and answers what they are. What it finds wrong
// leaves some of them there.
func Extract(path, passphrase, folder string) (*Manifest, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("open the backup: %w", err)
	}
	defer func() { _ = f.Close() }()
	in := bufio.NewReader(f)
	content := io.Reader(in)
	if head, _ := in.Peek(len(encrypted)); string(head) == encrypted {
		if content, err = decrypt(in, passphrase); err != nil {
			return nil, err
		}
	}
	packed, err := zstd.NewReader(content)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	defer packed.Close()
	m, err := extract(tar.NewReader(packed), folder)
	// Only the checksum at the end of the stream protects the manifest. A mismatch takes precedence,
	// because a corrupt manifest can cause any other error.
	if _, err := io.Copy(io.Discard, packed); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	return m, err
}

func decrypt(in io.Reader, passphrase string) (io.Reader, error) {
	if passphrase == "" {
		return nil, fmt.Errorf("%w: give its passphrase", ErrPassphrase)
	}
	identity, err := age.NewScryptIdentity(passphrase)
	if err != nil {
		return nil, err
	}
	out, err := age.Decrypt(in, identity)
	var none *age.NoIdentityMatchError
	if errors.As(err, &none) {
		return nil, fmt.Errorf("%w with another passphrase", ErrPassphrase)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	return out, nil
}

func extract(archive *tar.Reader, folder string) (*Manifest, error) {
	head, err := archive.Next()
	if err != nil || head.Name != manifestName {
		return nil, fmt.Errorf("%w: it does not begin with a list of its files", ErrDamaged)
	}
	m := new(Manifest)
	if err := json.NewDecoder(io.LimitReader(archive, 64<<20)).Decode(m); err != nil {
		return nil, fmt.Errorf("%w: its list of files: %w", ErrDamaged, err)
	}
	if m.Format > format {
		return nil, fmt.Errorf("%w (%s): restore it with that one", ErrNewer, m.Program)
	}
	for _, want := range m.Files {
		if head, err := archive.Next(); err != nil || head.Name != want.Name || head.Size != want.Size {
			return nil, fmt.Errorf("%w: %s is missing", ErrDamaged, want.Name)
		}
		if err := want.extract(archive, folder); err != nil {
			return nil, err
		}
	}
	return m, filepath.WalkDir(folder, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.IsDir() {
			return err
		}
		return SyncFolder(path)
	})
}

func (want File) extract(content io.Reader, folder string) error {
	if !filepath.IsLocal(filepath.FromSlash(want.Name)) {
		return fmt.Errorf("%w: %q leads out of the folder", ErrDamaged, want.Name)
	}
	path := filepath.Join(folder, filepath.FromSlash(want.Name))
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	sum := sha256.New()
	_, err = io.Copy(io.MultiWriter(f, sum), content)
	var disk *os.PathError
	if err != nil && !errors.As(err, &disk) {
		err = fmt.Errorf("%w: %s: %w", ErrDamaged, want.Name, err)
	}
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	if hex.EncodeToString(sum.Sum(nil)) != want.SHA256 {
		return fmt.Errorf("%w: the content of %s is not what was backed up", ErrDamaged, want.Name)
	}
	return nil
}

// SyncFolder has what was created in a folder, or renamed, survive a power loss.
func SyncFolder(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}
