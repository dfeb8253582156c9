// Package records is the service of the test workload. It stores numbered records durably, and runs
// wherever a user's application would. Package workload is its client.
package records

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"sync"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// Register adds the service's routes to mux. The records are lines of the file at path.
//
//	PUT /records/{number}  responds with 204 once the record is durable
//	GET /records           returns the numbers of all records, separated by white space
func Register(mux *http.ServeMux, path string) {
	s := &service{path: path}
	mux.HandleFunc("PUT /records/{number}", s.put)
	mux.HandleFunc("GET /records", s.list)
}

type service struct {
	path string

	mu sync.Mutex
	// linked is set once the file's directory entry is durable.
	linked bool
}

func (s *service) put(w http.ResponseWriter, r *http.Request) {
	number, err := strconv.ParseInt(r.PathValue("number"), 10, 64)
	if err != nil {
		http.Error(w, "the record's number must be an integer", http.StatusBadRequest)
		return
	}
	if err := s.store(number); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.WriteHeader(http.StatusNoContent)
}

func (s *service) store(number int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	f, err := os.OpenFile(s.path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return fmt.Errorf("store record %d: %w", number, err)
	}
	defer f.Close()
	// The leading newline separates the record from one that a crash has cut short.
	if _, err := fmt.Fprintf(f, "\n%d\n", number); err != nil {
		return fmt.Errorf("store record %d: %w", number, err)
	}
	if err := f.Sync(); err != nil {
		return fmt.Errorf("sync record %d: %w", number, err)
	}
	if !s.linked {
		if err := atomicfile.SyncDir(filepath.Dir(s.path)); err != nil {
			return fmt.Errorf("sync the directory of the records: %w", err)
		}
		s.linked = true
	}
	return nil
}

func (s *service) list(w http.ResponseWriter, _ *http.Request) {
	f, err := os.Open(s.path)
	if os.IsNotExist(err) {
		return
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	defer f.Close()
	// Read from the disk. The page cache survives a live migration, and would hide lost writes.
	if err := unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED); err != nil {
		http.Error(w, "drop the cached records: "+err.Error(), http.StatusInternalServerError)
		return
	}
	if _, err := io.Copy(w, f); err != nil {
		panic(http.ErrAbortHandler) // the client must not mistake a part for the whole
	}
}
