package tail

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// position is the stored progress in one file.
type position struct {
	// Path is where the file was last seen.
	Path string `json:"path"`
	// Inode comes without a device number, which can change in a reboot.
	Inode uint64      `json:"inode"`
	Seen  fingerprint `json:"seen"`
	// Current means that the file has not been rotated.
	Current bool `json:"current,omitempty"`
	// Every line before Offset is either acknowledged or in Pending, which maps its start to its end.
	// With an offset alone, one undeliverable line would make each restart repeat all later ones.
	Offset  int64           `json:"offset"`
	Pending map[int64]int64 `json:"pending,omitempty"`
}

// state is what a store holds.
type state struct {
	Positions []position                `json:"positions"`
	Archives  map[string]*archiveRecord `json:"archives"`
}

// store is the file that holds the positions for one path.
type store struct {
	name  string
	lock  *os.File
	saved []byte
}

func openStore(dir, path string) (*store, error) {
	err := os.MkdirAll(dir, 0o700)
	if err == nil {
		err = atomicfile.SyncDir(filepath.Dir(dir))
	}
	if err != nil {
		return nil, fmt.Errorf("create directory for positions: %w", err)
	}
	name := filepath.Join(dir, fmt.Sprintf("%.16x", sha256.Sum256([]byte(filepath.Clean(path)))))
	lock, err := os.OpenFile(name+".lock", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, fmt.Errorf("lock position of %s: %w", path, err)
	}
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		_ = lock.Close()
		if errors.Is(err, syscall.EWOULDBLOCK) {
			return nil, fmt.Errorf("another input of this stream already tails %s", path)
		}
		return nil, fmt.Errorf("lock position of %s: %w", path, err)
	}
	return &store{name: name + ".json", lock: lock}, nil
}

func (s *store) load() (*state, error) {
	data, err := os.ReadFile(s.name)
	if err != nil {
		return nil, fmt.Errorf("load position: %w", err)
	}
	var loaded state
	if err := json.Unmarshal(data, &loaded); err != nil {
		return nil, fmt.Errorf("decode position: %w; delete %s to begin at start_position", err, s.name)
	}
	s.saved = data
	return &loaded, nil
}

// save durably stores current, if it has changed.
func (s *store) save(current state) error {
	data, _ := json.Marshal(current) // cannot fail
	if bytes.Equal(data, s.saved) {
		return nil
	}
	if err := atomicfile.Write(s.name, data, 0o600); err != nil {
		return fmt.Errorf("save position: %w", err)
	}
	s.saved = data
	return nil
}

func (s *store) close() { _ = s.lock.Close() }
