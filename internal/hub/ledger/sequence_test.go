package ledger

import (
	"errors"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

func TestRestoredDatabaseReusesNoIDs(t *testing.T) {
	fx := newFixture(t)
	versions := map[string]bool{"cfg-1": true}
	intents := map[int64]bool{1: true}
	errLost := errors.New("the database is lost again")
	for _, now := range []time.Time{{}, time.Now(), time.Now().Add(time.Minute)} {
		_ = fx.try(func(tx store.Tx) error {
			errMark := MarkRestored(tx, now)
			version, errVersion := nextConfigVersion(tx)
			intent, errIntent := nextSequence(tx, sequenceIntent)
			if err := errors.Join(errMark, errVersion, errIntent); err != nil || versions[version] || intents[intent] {
				t.Errorf("after a restore at %s, got %s and intent %d: %v", now, version, intent, err)
			}
			versions[version] = true
			intents[intent] = true
			return errLost
		})
	}
}
