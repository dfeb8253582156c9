package apply

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// StateHandler implements OpenTofu's HTTP backend protocol. Clients use basic authentication with
// the credential of the tenant's active run. The handler never decrypts the state.
func (s *Service) StateHandler() http.Handler {
	const path = "/api/v1/tenants/{name}/state"
	mux := http.NewServeMux()
	for pattern, handle := range map[string]func(http.ResponseWriter, *http.Request) error{
		"GET " + path:              s.getState,
		"POST " + path:             s.postState,
		"DELETE " + path:           s.deleteState,
		"LOCK " + path + "/lock":   s.lockState,
		"UNLOCK " + path + "/lock": s.unlockState,
	} {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			if err := handle(w, r); err != nil {
				s.writeError(w, r, err)
			}
		})
	}
	return mux
}

// runHandler serves the loopback listener: the state backend and [Config.ProviderAPI].
func (s *Service) runHandler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("/", s.StateHandler())
	if s.ProviderAPI == nil {
		return mux
	}
	mux.HandleFunc(tofu.ProviderPath("{name}")+"/", func(w http.ResponseWriter, r *http.Request) {
		var rec *Record
		err := s.Store.View(r.Context(), func(tx store.Reader) (err error) {
			rec, err = s.authorize(tx, r)
			return err
		})
		if err != nil {
			s.writeError(w, r, err)
			return
		}
		tenant := r.PathValue("name")
		serve := func(w http.ResponseWriter, r *http.Request) { s.ProviderAPI(w, r, tenant, rec.UID) }
		http.StripPrefix(tofu.ProviderPath(tenant), http.HandlerFunc(serve)).ServeHTTP(w, r)
	})
	return mux
}

var (
	errUnauthorized = errors.New("credential does not belong to an active run of this tenant")
	errReadOnly     = errors.New("credential is read-only")
	errNoState      = errors.New("no state is stored")
	errChecksum     = errors.New("body does not match Content-MD5")
	errLockInfo     = errors.New("lock info must be a JSON object with an ID")
)

// lockedError carries the lock info of the current holder.
type lockedError struct{ info json.RawMessage }

func (lockedError) Error() string { return "the state is locked" }

// authorize checks the request's credential and returns the tenant's record. For a read-only
// credential that is tied to a state version, the returned record's State refers to that version.
func (s *Service) authorize(r store.Reader, req *http.Request) (*Record, error) {
	_, password, _ := req.BasicAuth()
	if password == "" {
		return nil, errUnauthorized
	}
	rec, err := recordOf(r, req.PathValue("name"))
	if errors.Is(err, store.ErrNotFound) {
		return nil, errUnauthorized
	}
	if err != nil {
		return nil, err
	}
	sum := sha256.Sum256([]byte(password))
	if rec.Run != nil && subtle.ConstantTimeCompare(sum[:], rec.Run.Credential) == 1 {
		return rec, nil
	}
	if v, ok := s.readers.Load(sum); ok && v.(readGrant).uid == rec.UID {
		if req.Method != http.MethodGet {
			return nil, errReadOnly
		}
		if version := v.(readGrant).version; version > 0 && rec.State != nil {
			rec.State = &StateInfo{Version: version}
		}
		return rec, nil
	}
	return nil, errUnauthorized
}

// readGrant is the state version that a read-only credential can access.
type readGrant struct {
	uid     string
	version int64 // 0 means the current version
}

// grantRead returns a read-only credential that is valid until revoke is called.
func (s *Service) grantRead(grant readGrant) (password string, revoke func()) {
	password = rand.Text()
	sum := sha256.Sum256([]byte(password))
	s.readers.Store(sum, grant)
	return password, func() { s.readers.Delete(sum) }
}

func (s *Service) getState(w http.ResponseWriter, r *http.Request) error {
	var body []byte
	err := s.Store.View(r.Context(), func(tx store.Reader) error {
		rec, err := s.authorize(tx, r)
		if err != nil {
			return err
		}
		body, err = readState(tx, rec)
		return err
	})
	if err != nil {
		return err
	}
	if body == nil {
		return errNoState
	}
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Content-MD5", tofu.ContentMD5(body))
	_, _ = w.Write(body)
	return nil
}

func (s *Service) postState(w http.ResponseWriter, r *http.Request) error {
	// Authenticate before reading a potentially large body.
	err := s.Store.View(r.Context(), func(tx store.Reader) error {
		_, err := s.authorize(tx, r)
		return err
	})
	if err != nil {
		return err
	}
	rest.ChargeTo(r.Context(), "apply:"+r.PathValue("name"))
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, tofu.MaxStateBytes))
	if err != nil {
		return fmt.Errorf("read the uploaded state: %w", err)
	}
	if sum := r.Header.Get("Content-MD5"); sum != "" && sum != tofu.ContentMD5(body) {
		return errChecksum
	}
	return s.updateAuthorized(r, func(tx store.Tx, rec *Record) error {
		if err := checkLock(rec, r.URL.Query().Get("ID")); err != nil {
			return err
		}
		return s.putState(tx, rec, rec.Run.ID, body)
	})
}

func (s *Service) deleteState(_ http.ResponseWriter, r *http.Request) error {
	return s.updateAuthorized(r, func(tx store.Tx, rec *Record) error {
		if err := checkLock(rec, r.URL.Query().Get("ID")); err != nil {
			return err
		}
		if rec.State == nil || rec.State.Deleted {
			return nil
		}
		rec.State.Deleted = true
		return rec.write(tx)
	})
}

// checkLock returns a lockedError if the state is locked under a different ID.
func checkLock(rec *Record, id string) error {
	if rec.Lock != nil && rec.Lock.ID != id {
		return lockedError{rec.Lock.Info}
	}
	return nil
}

func readLockInfo(w http.ResponseWriter, r *http.Request) (id string, raw []byte, err error) {
	const maxBytes = 64 << 10
	if raw, err = io.ReadAll(http.MaxBytesReader(w, r.Body, maxBytes)); err != nil {
		return "", nil, fmt.Errorf("read the lock info: %w", err)
	}
	var info struct{ ID string }
	if err := json.Unmarshal(raw, &info); err != nil || info.ID == "" {
		return "", nil, errLockInfo
	}
	return info.ID, raw, nil
}

func (s *Service) lockState(w http.ResponseWriter, r *http.Request) error {
	id, info, err := readLockInfo(w, r)
	if err != nil {
		return err
	}
	return s.updateAuthorized(r, func(tx store.Tx, rec *Record) error {
		// A run can take a lock that is only reserved for it, and can repeat a request with the same
		// ID.
		if l := rec.Lock; l != nil && l.ID != id && (l.Acquired || l.Run != rec.Run.ID) {
			return lockedError{l.Info}
		}
		rec.Lock = &Lock{Run: rec.Run.ID, ID: id, Info: info, Acquired: true}
		return rec.write(tx)
	})
}

func (s *Service) unlockState(w http.ResponseWriter, r *http.Request) error {
	id, _, err := readLockInfo(w, r)
	if err != nil {
		return err
	}
	return s.updateAuthorized(r, func(tx store.Tx, rec *Record) error {
		if rec.Lock == nil || !rec.Lock.Acquired {
			return nil
		}
		if err := checkLock(rec, id); err != nil {
			return err
		}
		rec.Lock = reservedLock(rec.Run)
		return rec.write(tx)
	})
}

// reservedLock returns the lock that a run holds implicitly from start to finish.
func reservedLock(run *Run) *Lock {
	info, err := json.Marshal(map[string]any{
		"ID": run.ID, "Operation": "OperationTypeApply", "Who": "freehold", "Version": tofu.Version, "Created": run.Started,
		"Info": "run " + run.ID, "Path": "",
	})
	if err != nil {
		info = json.RawMessage(`{}`)
	}
	return &Lock{Run: run.ID, ID: run.ID, Info: info}
}

// updateAuthorized authorizes the request and calls f in the same transaction.
func (s *Service) updateAuthorized(r *http.Request, f func(store.Tx, *Record) error) error {
	return s.Store.Update(r.Context(), func(tx store.Tx) error {
		rec, err := s.authorize(tx, r)
		if err != nil {
			return err
		}
		return f(tx, rec)
	})
}

func (s *Service) writeError(w http.ResponseWriter, r *http.Request, err error) {
	var locked lockedError
	var tooLarge *http.MaxBytesError
	switch {
	case errors.As(err, &locked):
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusLocked)
		_, _ = w.Write(locked.info)
	case errors.Is(err, errUnauthorized):
		w.Header().Set("WWW-Authenticate", `Basic realm="state"`)
		http.Error(w, err.Error(), http.StatusUnauthorized)
	case errors.Is(err, errReadOnly):
		http.Error(w, err.Error(), http.StatusForbidden)
	case errors.As(err, &tooLarge):
		http.Error(w, "the state is too large", http.StatusRequestEntityTooLarge)
	case errors.Is(err, errNoState):
		http.Error(w, err.Error(), http.StatusNotFound)
	case errors.Is(err, tofu.ErrNotEncrypted), errors.Is(err, errChecksum), errors.Is(err, errLockInfo):
		http.Error(w, err.Error(), http.StatusBadRequest)
	case errors.Is(err, ErrStateConflict):
		http.Error(w, err.Error(), http.StatusConflict)
	case errors.Is(err, store.ErrFull):
		http.Error(w, "no space left to store the state", http.StatusInsufficientStorage)
	case errors.Is(err, store.ErrUnavailable):
		w.Header().Set("Retry-After", "2")
		http.Error(w, "the database is unavailable", http.StatusServiceUnavailable)
	case r.Context().Err() != nil:
		http.Error(w, "request canceled", http.StatusServiceUnavailable)
	default:
		s.Logger.ErrorContext(r.Context(), "state backend request failed", "tenant", r.PathValue("name"), "error", err)
		http.Error(w, "failed to read or write the state", http.StatusInternalServerError)
	}
}
