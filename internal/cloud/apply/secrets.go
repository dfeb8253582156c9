package apply

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

func preparedBlob(uid string) string { return blobName(uid, "prepared-secrets") }

// clientConfiguration returns the credentials with which OpenTofu configures machines.
func clientConfiguration(secrets *talos.Secrets) (map[string]any, error) {
	ca, cert, key, err := secrets.ClientCredentials(365 * 24 * time.Hour)
	if err != nil {
		return nil, fmt.Errorf("issue a client certificate for OpenTofu: %w", err)
	}
	return map[string]any{"ca_certificate": ca, "client_certificate": cert, "client_key": key}, nil
}

// SetSecrets stores a new version of the tenant's state with the given secrets, keeps prepared for
// [Service.PreparedSecrets], and calls commit, all in one transaction. prepared may be nil. It returns
// ErrRunning while the tenant has a run.
//
// It also replaces the state's passphrase, which may have leaked with the old secrets. Earlier versions
// of the state then become unreadable.
func (s *Service) SetSecrets(ctx context.Context, t *cloud.Tenant, secrets, prepared *talos.Secrets, commit func(store.Tx) error) error {
	if err := s.acquire(t.UID, t.Name, true); err != nil {
		return err
	}
	defer s.release(t.UID)
	if err := s.recoverStates(ctx, t.UID, t.Name); err != nil {
		return err
	}
	var before *Record
	var state []byte
	var passphrase string
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		if before, err = ReadRecord(r, t.UID); err != nil {
			return err
		}
		if state, err = readState(r, before); err != nil || state == nil {
			return cmp.Or(err, ErrNoSecrets)
		}
		passphrase, err = readPassphrase(r, s.Root, t.UID)
		return err
	})
	if err != nil {
		return fmt.Errorf("read the state of tenant %q: %w", t.Name, err)
	}
	// Key derivation is too slow for a write transaction.
	nextPassphrase := newPassphrase()
	if state, err = replaceSecrets(state, passphrase, nextPassphrase, secrets); err != nil {
		return fmt.Errorf("replace the secrets in the state of tenant %q: %w", t.Name, err)
	}
	sealed, err := sealSecrets(prepared, nextPassphrase)
	if err != nil {
		return err
	}
	err = s.withRecord(ctx, t.UID, func(tx store.Tx, rec *Record) error {
		if rec.Run != nil || rec.stateVersion() != before.stateVersion() {
			return ErrRunning
		}
		if rec.ProjectedVersion == rec.stateVersion() {
			rec.ProjectedVersion++ // The new version has the same machines.
		}
		rec.Applied = ""
		rec.Drift = nil
		rec.Owner = s.Replica // A state that another replica has yet to deliver would bring back the old secrets.
		rec.RekeyedVersion = rec.stateVersion() + 1
		if err := putPassphrase(tx, s.Root, t.UID, nextPassphrase); err != nil {
			return err
		}
		if err := s.putState(tx, rec, "rotation", state); err != nil {
			return err
		}
		if err := putPrepared(tx, t.UID, sealed); err != nil {
			return fmt.Errorf("store the prepared secrets of tenant %q: %w", t.Name, err)
		}
		return commit(tx)
	})
	if err == nil {
		s.secrets.Store(t.UID, secrets)
	}
	return err
}

func putPrepared(tx store.Tx, uid string, sealed []byte) error {
	if sealed != nil {
		return tx.PutBlob(preparedBlob(uid), sealed)
	}
	if err := tx.DeleteBlob(preparedBlob(uid)); !errors.Is(err, store.ErrNotFound) {
		return err
	}
	return nil
}

// sealSecrets encrypts secrets like a state. It returns nil if they are nil.
func sealSecrets(secrets *talos.Secrets, passphrase string) ([]byte, error) {
	if secrets == nil {
		return nil, nil
	}
	plain, err := json.Marshal(secrets.MachineSecrets())
	if err != nil {
		return nil, fmt.Errorf("encode the prepared secrets: %w", err)
	}
	return tofu.Encrypt(plain, tofu.Envelope{}, passphrase)
}

// PreparedSecrets returns those of the last call to [Service.SetSecrets], or store.ErrNotFound.
func (s *Service) PreparedSecrets(ctx context.Context, t *cloud.Tenant) (*talos.Secrets, error) {
	var sealed []byte
	var passphrase string
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		if sealed, err = r.Blob(preparedBlob(t.UID)); err != nil {
			return err
		}
		passphrase, err = readPassphrase(r, s.Root, t.UID)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read the prepared secrets of tenant %q: %w", t.Name, err)
	}
	plain, err := tofu.Decrypt(sealed, passphrase)
	if err != nil {
		return nil, fmt.Errorf("read the prepared secrets of tenant %q: %w", t.Name, err)
	}
	return talos.SecretsFromState(plain)
}

// replaceSecrets returns the successor of an encrypted state, encrypted with nextPassphrase. It differs
// only in the secrets and in the credentials that they issue.
func replaceSecrets(body []byte, passphrase, nextPassphrase string, secrets *talos.Secrets) ([]byte, error) {
	envelope, err := tofu.ReadEnvelope(body)
	if err != nil {
		return nil, err
	}
	plain, err := tofu.Decrypt(body, passphrase)
	if err != nil {
		return nil, err
	}
	var state map[string]any
	decoder := json.NewDecoder(bytes.NewReader(plain))
	decoder.UseNumber()
	if decoder.Decode(&state) != nil {
		return nil, errors.New("the state is not a JSON object")
	}
	attributes := secretsAttributes(state)
	if attributes == nil {
		return nil, ErrNoSecrets
	}
	attributes["machine_secrets"] = secrets.MachineSecrets()
	if attributes["client_configuration"], err = clientConfiguration(secrets); err != nil {
		return nil, err
	}
	envelope.Serial++
	state["serial"] = envelope.Serial
	if plain, err = json.Marshal(state); err != nil {
		return nil, fmt.Errorf("encode state: %w", err)
	}
	return tofu.Encrypt(plain, envelope, nextPassphrase)
}

// secretsAttributes returns the attributes of the talos_machine_secrets in a decoded state, or nil.
func secretsAttributes(state map[string]any) map[string]any {
	resources, _ := state["resources"].([]any)
	for _, item := range resources {
		resource, _ := item.(map[string]any)
		instances, _ := resource["instances"].([]any)
		if resource["type"] == "talos_machine_secrets" && len(instances) == 1 {
			instance, _ := instances[0].(map[string]any)
			attributes, _ := instance["attributes"].(map[string]any)
			return attributes
		}
	}
	return nil
}
