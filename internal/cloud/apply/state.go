package apply

import (
	"fmt"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

func stateBlob(uid string, version int64) string {
	return blobName(uid, fmt.Sprintf("states/%010d", version))
}

// readState returns the current encrypted state, or nil if there is none.
func readState(r store.Reader, rec *Record) ([]byte, error) {
	if rec.State == nil || rec.State.Deleted {
		return nil, nil
	}
	body, err := r.Blob(stateBlob(rec.UID, rec.State.Version))
	if err != nil {
		return nil, fmt.Errorf("read state version %d of tenant %q: %w", rec.State.Version, rec.Tenant, err)
	}
	return body, nil
}

// putState stores body as a new state version. Storing the current state again is a no-op. It
// returns ErrStateConflict or tofu.ErrNotEncrypted if body is not acceptable.
func (s *Service) putState(tx store.Tx, rec *Record, run string, body []byte) error {
	env, err := tofu.ReadEnvelope(body)
	if err != nil {
		return err
	}
	sum := tofu.ContentMD5(body)
	next := &StateInfo{Size: int64(len(body)), Version: 1, Serial: env.Serial, Lineage: env.Lineage, MD5: sum, Run: run, StoredAt: s.Now()}
	if have := rec.State; have != nil {
		if have.MD5 == sum && !have.Deleted {
			return nil
		}
		if !have.Deleted && have.Lineage != env.Lineage {
			return fmt.Errorf("%w: lineage %s does not match %s", ErrStateConflict, env.Lineage, have.Lineage)
		}
		if !have.Deleted && env.Serial <= have.Serial {
			return fmt.Errorf("%w: serial %d is not greater than %d", ErrStateConflict, env.Serial, have.Serial)
		}
		next.Version = have.Version + 1
	}
	if err := s.putVersion(tx, rec, next, body); err != nil {
		return err
	}
	return rec.write(tx)
}
