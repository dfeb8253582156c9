package backups

import (
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// rotateRootKey restarts the server with a new root secret.
func (f *fixture) rotateRootKey() {
	f.stop()
	cfg, next := f.cfg, must(secrets.Generate())
	previous := cfg.Root.(*secrets.Root)
	f.Update(previous.Bind)
	f.Update(func(tx store.Tx) error { return previous.Rotate(tx, next, Reseal) })
	f.Update(next.Bind)
	cfg.Root = next
	f.startWith(cfg)
}

func TestBackupsOutliveARotationAndThenExpire(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		foreignKey := encodeIdentity(make([]byte, 32))
		must(f.serveKeys(t.Context(), "admin", "add", []string{foreignKey}))
		f.addPolicy(2)
		oldRepository := f.keys.own
		f.rotateRootKey()
		f.matchesHost(f.has("0:Stored")[0].Name)
		f.policyIs(reasonProtected, "")
		f.Update(func(tx store.Tx) error {
			if keys := must(f.keys.add(tx, nil)); len(keys) != 3 || keys[2] != foreignKey {
				t.Errorf("the server has %d keys, want the new, the old and the added one", len(keys))
			}
			return nil
		})

		pass(time.Hour)
		next := f.has("0:Stored 1:Stored")[1]
		if isIn(oldRepository, next) {
			t.Error("the old key can read a new backup")
		}
		f.matchesHost(next.Name)

		pass(time.Hour)
		f.matchesHost(f.has("1:Stored 2:Stored")[1].Name)
		if left := must(listAll(t.Context(), oldRepository)); len(left) > 0 {
			t.Errorf("the old key still has the backups %v", left)
		}
	})
}
