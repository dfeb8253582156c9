package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const discoveryInterval = 10 * time.Minute

// MarkRestored prepares the backups of a restored database. They are exempt from retention, and those that
// were unfinished are not taken again, since their names may have stood for other content. If they were
// stored, they are discovered. Call it before a server uses the database.
func MarkRestored(tx store.Tx) error {
	list, err := tx.List(store.Query{Kind: atlas.Backups.Kind.Name})
	if err != nil {
		return fmt.Errorf("list VM backups: %w", err)
	}
	for _, object := range list.Objects {
		b, err := atlas.Backups.Decode(object)
		if err != nil {
			continue // the server cannot act on it either, and reports it
		}
		setRecovered(b)
		if atlas.BackupUnfinished(b) {
			setState(b, atlasv1.BackupFailed, reasonFailed, "it was unfinished in the database that the server was restored from")
		}
		if err := atlas.Backups.Update(tx, b); err != nil {
			return fmt.Errorf("mark VM backup %s as restored: %w", b.Name, err)
		}
	}
	return nil
}

func setRecovered(b *atlas.Backup) {
	b.Annotations = labels.Merge(b.Annotations, labels.Set{meta.AnnotationRecovered: "true"})
}

// discover compares the records with the manifests in the blob store.
func (s *Service) discover(ctx context.Context, _ string) (reconcile.Result, error) {
	repositories, err := s.keys.repositories(ctx)
	if err != nil {
		return reconcile.Result{}, err
	}
	for _, repo := range repositories {
		failure := s.scan(ctx, repo)
		if repo == s.keys.own && failure == nil && !s.scanned.Swap(true) {
			s.wake(policyController, everything)
		}
		err = errors.Join(err, failure, s.expireStrays(ctx, repo))
	}
	if err == nil {
		return reconcile.Result{After: discoveryInterval}, nil
	}
	// The server is unhealthy while backups that it lists, or that it was given a key for, are out of reach.
	known, listErr := view(ctx, s.cfg.Store, hasBackups)
	if listErr == nil && !known && len(repositories) == len(s.keys.ownKeys()) {
		err = reconcile.Expected(err)
	}
	return reconcile.Result{}, fmt.Errorf("look for VM backups in the blob store: %w", err)
}

func listRecords(r store.Reader) ([]*atlas.Backup, error) {
	records, _, err := atlas.Backups.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list backups: %w", err)
	}
	return records, nil
}

func listAll(ctx context.Context, repo *repository.Repository) (map[repository.ID]bool, error) {
	uids, err := repo.Series(ctx)
	if err != nil {
		return nil, err
	}
	listed := map[repository.ID]bool{}
	for _, uid := range uids {
		ids, err := repo.List(ctx, uid)
		if err != nil {
			return nil, err
		}
		for _, id := range ids {
			listed[id] = true
		}
	}
	return listed, nil
}

// scan lists the manifests, then reads the records, and then reads the manifests about which they disagree.
// In that order, a backup that is being taken or deleted is mistaken neither for missing nor for unknown.
func (s *Service) scan(ctx context.Context, repo *repository.Repository) error {
	listed, err := listAll(ctx, repo)
	if err != nil {
		return err
	}
	records, err := view(ctx, s.cfg.Store, listRecords)
	if err != nil {
		return err
	}
	unknown := maps.Clone(listed)
	for _, b := range records {
		delete(unknown, idOf(b))
		belongs := isIn(repo, b) || (repo == s.keys.own && s.keys.isCurrent(b))
		if belongs && !b.Deleting() {
			err = cmp.Or(err, ignoreDeleted(s.compare(ctx, repo, b, listed[idOf(b)])))
		}
	}
	for id := range unknown {
		err = cmp.Or(err, s.adopt(ctx, repo, id))
	}
	return err
}

// compare corrects b if it disagrees with the listing of its repository.
func (s *Service) compare(ctx context.Context, repo *repository.Repository, b *atlas.Backup, listed bool) error {
	switch {
	case listed && isMissing(b):
		return s.edit(ctx, b, func(b *atlas.Backup) { setSuspect(b, "it is back in the blob store") })
	case listed && b.Status.Location == "": // the backup controller takes it from here
		return s.edit(ctx, b, func(b *atlas.Backup) {
			b.Status.Location = repo.Location(idOf(b))
			setSuspect(b, foundInStore)
		})
	case !listed && isMissing(b):
		return s.forgetForeign(ctx, b)
	case !listed && wasStored(b):
		_, err := s.open(ctx, b)
		if isDamage(err) {
			return s.recordDamage(ctx, b, err)
		}
		return err
	}
	return nil
}

// forgetForeign removes the record of a missing backup if another server seems to have pruned it. It leaves
// the blob store alone.
func (s *Service) forgetForeign(ctx context.Context, b *atlas.Backup) error {
	if s.keys.owns(b) || isExempt(b) || !atlas.IsTrue(b.Status.Readiness, conditionSuperseded) {
		return nil
	}
	return s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if err := edit(tx, b, func(b *atlas.Backup) { atlas.RemoveFinalizer(&b.Metadata) }); err != nil {
			return err
		}
		_, err := tx.Delete(atlas.Backups.Kind.Name, b.Name, 0)
		return err
	})
}

// adopt creates the record of a backup. A damaged one gets a record too, so that it can be seen and deleted.
func (s *Service) adopt(ctx context.Context, repo *repository.Repository, id repository.ID) error {
	found := &atlas.Backup{
		UID: id.Name, Finalizers: []string{atlasv1.Finalizer},
		Status: atlasv1.VMBackupStatus{Location: repo.Location(id), VirtualMachineUID: id.Series, Discovered: true},
	}
	switch r, err := s.open(ctx, found); {
	case errors.Is(err, repository.ErrNotFound):
		return nil
	case isDamage(err):
		setDamaged(found, err)
	case err != nil:
		return err
	default:
		found.Name = r.description.Name
		found.Labels = r.description.Labels
		found.Annotations = r.description.Annotations
		setStored(found, r)
	}
	delete(found.Annotations, meta.AnnotationSet)
	setRecovered(found)
	return s.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
		b := *found
		if b.Name, err = adoptedName(tx, found); err != nil {
			return err
		}
		if err := atlas.Backups.Create(tx, &b); err != nil {
			return fmt.Errorf("create backup %s: %w", b.Name, err)
		}
		if !s.keys.isOwn(repo) {
			return nil
		}
		return atlas.KeepBackups(tx, id.Series) // the database has evidently lost writes
	})
}

// adoptedName returns the name that b had or, if another backup has that, one that derives from it.
func adoptedName(r store.Reader, b *atlas.Backup) (string, error) {
	if len(validation.IsDNS1123Label(b.Name)) > 0 {
		return atlas.GenerateName(r, atlas.Backups.Kind, "unknown", time.Now())
	}
	if other, err := atlas.Lookup(r, atlas.Backups, b.Name); other == nil {
		return b.Name, err
	}
	return atlas.GenerateName(r, atlas.Backups.Kind, b.Name, b.Status.TakenAt)
}
