package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/kernel/store"
)

// Conditions of a backup, besides Ready and Stalled.
const (
	// conditionVerified is True if the last check found the backup intact, and nothing has put that in doubt.
	conditionVerified = "Verified"
	// conditionUnreadable is present while a check fails for a reason that says nothing about the data.
	conditionUnreadable = "Unreadable"
	// conditionStoreUnreachable is present on a stored backup while the blob store does not respond.
	conditionStoreUnreachable = "StoreUnreachable"
	// conditionSuperseded is present if a failed or damaged backup no longer needs attention.
	conditionSuperseded = "Superseded"
	// conditionBlocksCleanup is present if damage hides which data a backup needs, so that none can be deleted.
	conditionBlocksCleanup = "BlocksCleanup"
)

// Reasons of a backup's conditions.
const (
	reasonPending     = "Pending"
	reasonCopying     = "Copying"
	reasonRetrying    = "Retrying"
	reasonStored      = "Stored"
	reasonFailed      = "Failed"
	reasonDamaged     = "Damaged"
	reasonBlobMissing = "BlobMissing"
	reasonDeleting    = "Deleting"
	reasonUndeletable = "DeletionFailing"
	reasonIntact      = "Intact"
	reasonSuspect     = "Suspect"
)

// foundInStore is why a backup that the server has not just written is suspect.
const foundInStore = "it was found in the blob store and may be incomplete"

// setState sets the state of b and the conditions that follow from it, and clears its progress.
func setState(b *atlas.Backup, state atlasv1.BackupState, reason, message string) {
	b.Status.State = state
	b.Status.Progress = nil
	b.Status.ObservedGeneration = max(b.Generation, 1)
	r := &b.Status.Readiness
	if reason == reasonStored {
		reason, message = storedReason(b)
	}
	atlas.SetCondition(r, meta.ConditionReady, reason == reasonStored, reason, message)
	if isBad(b) && !b.Deleting() {
		atlas.SetCondition(r, meta.ConditionStalled, true, reason, message)
		return
	}
	atlas.RemoveCondition(r, meta.ConditionStalled)
	atlas.RemoveCondition(r, conditionSuperseded)
	atlas.RemoveCondition(r, conditionBlocksCleanup)
}

// storedReason returns why a backup without known damage cannot be relied on, or else reasonStored.
func storedReason(b *atlas.Backup) (reason, message string) {
	for _, doubt := range []string{conditionStoreUnreachable, conditionUnreadable} {
		if c := meta.FindCondition(b.Status.Conditions, doubt); c != nil {
			return doubt, c.Message
		}
	}
	if isSuspect(b) {
		return reasonSuspect, "verifying the backup, because " + meta.FindCondition(b.Status.Conditions, conditionVerified).Message
	}
	if b.Status.Discovered && meta.FindCondition(b.Status.Conditions, conditionVerified) == nil {
		return reasonSuspect, "verifying the backup, because " + foundInStore
	}
	return reasonStored, ""
}

// updateReady must follow a change to a condition that [storedReason] reads.
func updateReady(b *atlas.Backup) {
	if isGood(b) && !b.Deleting() {
		reason, message := storedReason(b)
		atlas.SetCondition(&b.Status.Readiness, meta.ConditionReady, reason == reasonStored, reason, message)
	}
}

// setStored makes b the record of the backup that r has opened.
func setStored(b *atlas.Backup, r *reader) {
	d, status := &r.description, &b.Status
	setVM(b, d.VM.Name)
	status.Location = r.repo.Location(r.manifest.ID)
	status.Policy = d.Policy
	status.TakenAt = d.TakenAt
	status.Frozen = d.Frozen
	status.DataBytes = r.manifest.DataBytes
	status.AddedBytes = r.manifest.AddedBytes
	status.Resources = d.Spec.Resources
	status.StoragePool = d.Spec.StoragePool
	status.SSHKeys = d.Spec.SSHKeys
	status.Hardware = d.Hardware
	status.NICs = atlas.CopiedNICs(d.Spec.NICs, d.NICs)
	status.Network = d.Spec.Network
	status.Network.ReservedAddress = ""
	if status.Network.AddressPool != atlasv1.NoAddressPool { // the pool may not outlive the backup
		status.Network.AddressPool = ""
	}
	status.Volumes = nil
	for _, v := range d.Volumes {
		status.Volumes = append(status.Volumes, atlasv1.CopiedVolume{
			Name: v.Name, DeviceName: v.DeviceName, SizeMiB: v.SizeMiB, StoragePool: v.StoragePool,
			OriginalUID: cmp.Or(v.Annotations[atlasv1.AnnotationOriginalUID], v.UID),
		})
	}
	setState(b, atlasv1.BackupStored, reasonStored, "")
}

// isDamage reports whether an error of the repository is about a backup, and not about reaching it.
func isDamage(err error) bool {
	return errors.Is(err, repository.ErrDamaged) || errors.Is(err, repository.ErrNotFound)
}

// setDamaged records an error for which [isDamage] holds.
func setDamaged(b *atlas.Backup, damage error) {
	reason, message := reasonDamaged, damage.Error()
	if errors.Is(damage, repository.ErrNotFound) {
		reason = reasonBlobMissing
		message = fmt.Sprintf("the blob store does not have %s; check its configuration, or delete the backup", b.Status.Location)
	}
	if atlas.ReadyCondition(b.Status.Readiness).Reason != reason {
		atlas.RemoveCondition(&b.Status.Readiness, meta.ConditionReady) // restarts badSince
	}
	setState(b, atlasv1.BackupDamaged, reason, message)
	atlas.SetCondition(&b.Status.Readiness, conditionVerified, false, reason, "")
	atlas.RemoveCondition(&b.Status.Readiness, conditionUnreadable)
}

// setSuspect has all data of b checked. Until then, it is not ready, and no new backup builds on it.
func setSuspect(b *atlas.Backup, why string) {
	atlas.SetCondition(&b.Status.Readiness, conditionVerified, false, reasonSuspect, why)
	updateReady(b)
}

func isSuspect(b *atlas.Backup) bool {
	c := meta.FindCondition(b.Status.Conditions, conditionVerified)
	return c != nil && c.Reason == reasonSuspect
}

// staysUnreadable reports whether checks of b have failed for so long that a bad disk is as likely as an outage.
func staysUnreadable(b *atlas.Backup, now time.Time) bool {
	c := meta.FindCondition(b.Status.Conditions, conditionUnreadable)
	return c != nil && now.Sub(c.LastTransitionTime) >= unreadableLimit
}

func isGood(b *atlas.Backup) bool { return b.Status.State == atlasv1.BackupStored }

func isVerified(b *atlas.Backup) bool {
	return isGood(b) && atlas.IsTrue(b.Status.Readiness, conditionVerified)
}

func isBad(b *atlas.Backup) bool {
	return b.Status.State == atlasv1.BackupFailed || b.Status.State == atlasv1.BackupDamaged
}

func wasStored(b *atlas.Backup) bool { return isGood(b) || b.Status.State == atlasv1.BackupDamaged }

func isMissing(b *atlas.Backup) bool {
	return atlas.ReadyCondition(b.Status.Readiness).Reason == reasonBlobMissing
}

// badSince returns when a damaged backup was found to be so, or when a failed one was requested.
func badSince(b *atlas.Backup) time.Time {
	return atlas.ReadyCondition(b.Status.Readiness).LastTransitionTime
}

// timeOf returns when b was taken or, if it never was, requested.
func timeOf(b *atlas.Backup) time.Time {
	if b.Status.TakenAt.IsZero() {
		return b.CreatedAt
	}
	return b.Status.TakenAt
}

// series is a list of backups of one VM, newest first.
type series []*atlas.Backup

// loadSeries returns the backups of the VM with the given UID, except those that are being deleted.
func loadSeries(r store.Reader, uid string) (series, error) {
	list, _, err := atlas.Backups.List(r, store.Query{Index: atlas.ByVMUID, Value: uid, NewestFirst: true})
	if err != nil {
		return nil, fmt.Errorf("list backups: %w", err)
	}
	slices.SortStableFunc(list, func(a, b *atlas.Backup) int { return timeOf(b).Compare(timeOf(a)) })
	return slices.DeleteFunc(list, (*atlas.Backup).Deleting), nil
}

func (s *Service) loadSeries(ctx context.Context, uid string) (series, error) {
	return view(ctx, s.cfg.Store, func(r store.Reader) (series, error) { return loadSeries(r, uid) })
}

func (s series) filter(match func(*atlas.Backup) bool) series {
	return slices.DeleteFunc(slices.Clone(s), func(b *atlas.Backup) bool { return !match(b) })
}

// latest returns the newest backup that matches, or nil.
func (s series) latest(match func(*atlas.Backup) bool) *atlas.Backup {
	if i := slices.IndexFunc(s, match); i >= 0 {
		return s[i]
	}
	return nil
}

// isFuture reports whether t was recorded by a clock that was ahead of the present one.
func isFuture(t, now time.Time) bool { return t.After(now.Add(maxClockSkew)) }

// until omits the backups that are dated in the future, which would pass for the latest ones.
func (s series) until(now time.Time) series {
	return s.filter(func(b *atlas.Backup) bool { return !isFuture(timeOf(b), now) })
}

func (s series) takenBy(policy string) series {
	return s.filter(func(b *atlas.Backup) bool { return b.Status.Policy == policy })
}

// errDeleted means that a backup was deleted while the server worked on it.
var errDeleted = errors.New("the backup was deleted")

// current reads b again. It returns errDeleted if b has been removed, or its deletion has begun, since
// it was read.
func current(r store.Reader, b *atlas.Backup) (*atlas.Backup, error) {
	latest, err := atlas.Lookup(r, atlas.Backups, b.Name)
	if err != nil {
		return nil, fmt.Errorf("get backup %s: %w", b.Name, err)
	}
	if latest == nil || latest.UID != b.UID || latest.Deleting() != b.Deleting() {
		return nil, errDeleted
	}
	return latest, nil
}

// edit applies f to the [current] version of b, and stores the result.
func edit(tx store.Tx, b *atlas.Backup, f func(*atlas.Backup)) error {
	latest, err := current(tx, b)
	if err != nil {
		return err
	}
	f(latest)
	latest.Status.ObservedGeneration = latest.Generation
	return atlas.Backups.Update(tx, latest)
}

func (s *Service) edit(ctx context.Context, b *atlas.Backup, f func(*atlas.Backup)) error {
	return s.cfg.Store.Update(ctx, func(tx store.Tx) error { return edit(tx, b, f) })
}

func ignoreDeleted(err error) error {
	if errors.Is(err, errDeleted) {
		return nil
	}
	return err
}

func view[T any](ctx context.Context, db store.Store, f func(store.Reader) (T, error)) (result T, err error) {
	err = db.View(ctx, func(r store.Reader) (err error) {
		result, err = f(r)
		return err
	})
	return result, err
}
