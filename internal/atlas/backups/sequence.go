package backups

import (
	"context"
	"crypto/sha256"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Each change to the settings that retention depends on gets a sequence number, first in the database and then
// in the blob store. A higher number in the blob store therefore proves that the database has lost one.

// sequenceBlob holds a [settingsVersion].
const sequenceBlob = "atlas/backup-sequence"

type settingsVersion struct {
	Sequence int64  `json:"sequence"`
	Digest   string `json:"digest"`
}

// digestSettings returns a hash of the policies and exemptions, or "" if no backup could expire.
func digestSettings(r store.Reader) (string, error) {
	records, err := listRecords(r)
	subject := series(records).filter(func(b *atlas.Backup) bool { return b.Status.Policy != "" && wasStored(b) })
	if len(subject) == 0 {
		return "", err
	}
	policies, _, err := atlas.BackupPolicies.List(r, store.Query{})
	if err != nil {
		return "", fmt.Errorf("list backup policies: %w", err)
	}
	var settings []byte
	for _, p := range policies {
		settings = fmt.Appendln(settings, p.UID, p.Generation)
	}
	for _, b := range subject.filter(isExempt) {
		settings = fmt.Appendln(settings, b.UID, isProtected(b))
	}
	return fmt.Sprintf("%x", sha256.Sum256(settings)), nil
}

// sequenceController publishes the sequence number when the server starts, and when the settings change.
func (s *Service) sequenceController() reconcile.Controller {
	var published string
	publish := func(ctx context.Context, _ string) (reconcile.Result, error) {
		digest, err := view(ctx, s.cfg.Store, digestSettings)
		if err != nil || digest == published {
			return reconcile.Result{}, err
		}
		v, err := s.compareSequences(ctx)
		if err != nil {
			return reconcile.Result{}, reconcile.Expected(err)
		}
		if v.Digest == "" {
			v.Sequence = 0 // leave nothing in the blob store
		}
		if err := s.keys.own.SetSequence(ctx, v.Sequence); err != nil {
			return reconcile.Result{}, reconcile.Expected(err)
		}
		published = v.Digest
		return reconcile.Result{}, nil
	}
	return reconcile.Controller{
		Name: "atlas-backup-sequence", Sources: sourcesOf(atlas.BackupPolicies.Kind, atlas.Backups.Kind),
		Reconciler: reconcile.Func(publish), Debounce: time.Second, Timeout: callTimeout, BackoffMax: recheckInterval,
	}
}

// compareSequences exempts all backups from retention if the database has lost a change to its settings. It
// returns their present version, and needs no free space in the blob store.
func (s *Service) compareSequences(ctx context.Context) (v settingsVersion, _ error) {
	published, err := s.keys.own.Sequence(ctx)
	if err != nil {
		return v, fmt.Errorf("compare the database with the blob store: %w", err)
	}
	err = s.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
		v, err = advanceVersion(tx, published)
		return err
	})
	return v, err
}

func advanceVersion(tx store.Tx, published int64) (settingsVersion, error) {
	v, err := loadJSON[settingsVersion](tx, sequenceBlob)
	if err != nil {
		return v, err
	}
	outdated := published > v.Sequence
	if outdated {
		if err := keepAll(tx); err != nil {
			return v, err
		}
	}
	digest, err := digestSettings(tx)
	if err != nil || (digest == v.Digest && !outdated) {
		return v, err
	}
	v = settingsVersion{Sequence: max(v.Sequence, published) + 1, Digest: digest}
	return v, saveJSON(tx, sequenceBlob, v)
}

func keepAll(tx store.Tx) error {
	records, err := listRecords(tx)
	if err != nil {
		return err
	}
	var uids []string
	for _, b := range records {
		uids = append(uids, b.Status.VirtualMachineUID)
	}
	for _, uid := range atlas.Union(uids) {
		if err := atlas.KeepBackups(tx, uid); err != nil {
			return err
		}
	}
	return nil
}
