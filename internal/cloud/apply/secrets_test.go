package apply

import (
	"encoding/json"
	"errors"
	"testing"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestSetSecretsReplacesPassphrase(t *testing.T) {
	d := newFixture(t)
	ctx, uid := t.Context(), d.tenant.UID
	var leaked string
	pathtest.Must(t, d.withRecord(ctx, uid, func(tx store.Tx, rec *Record) (err error) {
		if leaked, err = ensurePassphrase(tx, d.Root, uid); err != nil {
			return err
		}
		state, err := tofu.NewState(json.RawMessage(`[{"type":"talos_machine_secrets","instances":[{"attributes":{}}]}]`), leaked)
		if err != nil {
			return err
		}
		return d.putState(tx, rec, "seed", state)
	}))
	secrets, err := talos.NewSecrets("1.6.0")
	pathtest.Must(t, err)
	pathtest.Must(t, d.SetSecrets(ctx, d.tenant, secrets, secrets, func(store.Tx) error { return nil }))

	pathtest.Must(t, d.Store.View(ctx, func(r store.Reader) error {
		current, err := readPassphrase(r, d.Root, uid)
		if err != nil {
			return err
		}
		if current == leaked {
			t.Error("the passphrase has not changed")
		}
		for _, name := range []string{stateBlob(uid, 2), preparedBlob(uid)} {
			body, err := r.Blob(name)
			if err != nil {
				return err
			}
			if _, err := tofu.Decrypt(body, current); err != nil {
				t.Errorf("decrypt %s with the current passphrase: %v", name, err)
			}
		}
		return nil
	}))
	if _, err := d.RestoreState(ctx, Spec{UID: uid, Tenant: "prod"}, 1, "test"); !errors.Is(err, cloud.ErrRefused) {
		t.Errorf("restoring a version with the old passphrase: %v, want a refusal", err)
	}
}
