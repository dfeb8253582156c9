package secrets

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/store"
)

// These blobs exist once the root secret has been rotated.
const (
	// retiredBlob holds the sealed earlier secrets, newest first, one on each line.
	retiredBlob = "system/retired-root-keys"
	// installationBlob holds the [InstallationID].
	installationBlob = "system/installation-id"
)

// ErrReused means that the new secret of a rotation is the current one or an earlier one.
var ErrReused = errors.New("the installation has already used this root key")

// Resealer returns a value that was sealed for purpose, sealed with a new root secret.
type Resealer func(sealed []byte, purpose string) ([]byte, error)

// Base64 is like calling f, for a value that is stored in standard base64.
func (f Resealer) Base64(text, purpose string) (string, error) {
	sealed, err := base64.StdEncoding.DecodeString(text)
	if err != nil {
		return "", fmt.Errorf("decode %s: %w", purpose, err)
	}
	sealed, err = f(sealed, purpose)
	return base64.StdEncoding.EncodeToString(sealed), err
}

// Blob reseals the named blob, if it exists.
func (f Resealer) Blob(tx store.Tx, name, purpose string) error {
	sealed, err := tx.Blob(name)
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read %s: %w", name, err)
	}
	if sealed, err = f(sealed, purpose); err != nil {
		return err
	}
	if err := tx.PutBlob(name, sealed); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return nil
}

// Rotate makes next the root secret of the database, and retires r. Each of steps must reseal all
// values that one package has stored. Rotate returns ErrReused unless next is new to the database.
func (r *Root) Rotate(tx store.Tx, next *Root, steps ...func(store.Tx, Resealer) error) error {
	if err := r.Check(tx); err != nil {
		return err
	}
	if next.Equal(r) {
		return fmt.Errorf("%w: it is the current one, so nothing was changed", ErrReused)
	}
	if slices.ContainsFunc(r.retired, next.Equal) {
		return ErrReused
	}
	retired := append([]*Root{r}, r.retired...)
	reseal := func(sealed []byte, purpose string) ([]byte, error) {
		plain, err := r.Unseal(sealed, purpose)
		if err != nil {
			return nil, fmt.Errorf("decrypt %s: %w", purpose, err)
		}
		return next.Seal(plain, purpose), nil
	}
	for _, step := range steps {
		if err := step(tx, reseal); err != nil {
			return err
		}
	}
	installation, err := InstallationID(tx)
	if err != nil {
		return fmt.Errorf("read the installation ID: %w", err)
	}
	var lines []byte
	for _, root := range retired {
		lines = append(lines, root.Export()...)
	}
	err = errors.Join(
		tx.PutBlob(installationBlob, []byte(installation)),
		tx.PutBlob(retiredBlob, next.Seal(lines, retiredBlob)),
		tx.PutBlob(checkBlob, next.Seal([]byte("freehold"), checkPurpose)),
	)
	if err != nil {
		return fmt.Errorf("record the new root secret: %w", err)
	}
	return nil
}

// Load is like [Root.Check], but also reads the secrets that r has replaced. Call it before r is shared.
func (r *Root) Load(db store.Reader) error {
	if err := r.Check(db); err != nil {
		return err
	}
	sealed, err := db.Blob(retiredBlob)
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read the retired root secrets: %w", err)
	}
	lines, err := r.Unseal(sealed, retiredBlob)
	if err != nil {
		return fmt.Errorf("%w: the retired root secrets cannot be decrypted", store.ErrCorrupt)
	}
	r.retired = nil
	for line := range strings.FieldsSeq(string(lines)) {
		root, err := parse([]byte(line))
		if err != nil {
			return fmt.Errorf("%w: a retired root secret %w", store.ErrCorrupt, err)
		}
		r.retired = append(r.retired, root)
	}
	return nil
}

// RetiredKeys returns what [Root.Key] returned before each rotation, newest first. They may have leaked,
// so their signatures prove nothing. Use them only for data that is outside the database, and so cannot be resealed.
func (r *Root) RetiredKeys(use string) (keys [][]byte) {
	for _, root := range r.retired {
		keys = append(keys, root.Key(use))
	}
	return keys
}

// PermanentKey is like [Root.Key], but a rotation does not change the result. Whoever has had any root
// secret of the installation may know it, so it must never be enough to gain access.
func (r *Root) PermanentKey(use string) []byte {
	if len(r.retired) == 0 {
		return r.Key(use)
	}
	return r.retired[len(r.retired)-1].Key(use)
}

// Generate returns a random root secret.
func Generate() (*Root, error) {
	secret := make([]byte, size)
	_, _ = rand.Read(secret) // never fails
	return parse(hex.AppendEncode(nil, secret))
}

// Stage durably writes r beside the file at path. Once the database has recorded r, [Open] moves it to path.
func (r *Root) Stage(path string) error {
	target, err := fspath.Target(path)
	if err != nil {
		return fmt.Errorf("follow %s: %w", path, err)
	}
	if err := atomicfile.Write(target+stagedSuffix, r.Export(), 0o600); err != nil {
		return fmt.Errorf("write the new root secret: %w", err)
	}
	return nil
}

// promoteStaged moves the staged secret to path if it unseals sealed, the database's checkBlob.
func promoteStaged(path string, sealed []byte) error {
	staged, matches := findStaged(path, sealed)
	if !matches {
		return nil
	}
	target := strings.TrimSuffix(staged, stagedSuffix)
	return errors.Join(os.Rename(staged, target), atomicfile.SyncDir(filepath.Dir(target)))
}

// findStaged returns the path of the staged secret, and whether it exists and unseals sealed.
func findStaged(path string, sealed []byte) (staged string, matches bool) {
	target, err := fspath.Target(path)
	if err != nil {
		return "", false
	}
	staged = target + stagedSuffix
	_, err = load(staged, sealed)
	return staged, err == nil
}
