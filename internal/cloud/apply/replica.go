package apply

import (
	"context"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/kernel/store"
)

// Among replicas, only the leader starts runs, but a run stays with the replica that started it. That
// owner renews the run's lease, stores its log and settles it, even after it has lost the leadership.
// The leader abandons a run only when the lease has expired; see [tofu.Lease].

// Lead prepares the service for a term as the leader, which lasts until ctx is done.
func (s *Service) Lead(ctx context.Context) error {
	s.secrets.Clear() // Another leader may have restored a state.
	s.leases.Clear()  // Owners get a full lease to recover from an outage.
	context.AfterFunc(ctx, s.clearQueue)
	_, pending, err := s.readPending(ctx)
	for _, rec := range pending {
		err = errors.Join(err, s.withRecord(ctx, rec.UID, dropQueued))
	}
	return err
}

// Disown clears the owners of all runs in a copy of the database, so that a server restored from the
// copy settles those runs itself. It returns the UIDs of the tenants whose latest run was started by a
// replica other than the named one. Any states that the named replica has on disk for those tenants
// are outdated.
func Disown(tx store.Tx, replica string) (remote []string, err error) {
	infos, err := tx.Blobs(record.Prefix)
	if err != nil {
		return nil, fmt.Errorf("list tenant records: %w", err)
	}
	for _, info := range infos {
		uid, ok := applyRecord.TenantOf(info.Name)
		if !ok {
			continue
		}
		rec, err := ReadRecord(tx, uid)
		if err != nil {
			return nil, err
		}
		if rec.Owner == "" {
			continue
		}
		if rec.Owner != replica {
			remote = append(remote, uid)
		}
		rec.Owner = ""
		if err := rec.write(tx); err != nil {
			return nil, err
		}
	}
	return remote, nil
}

// isRemote reports whether another replica started the tenant's latest run.
func (s *Service) isRemote(rec *Record) bool { return rec.Owner != "" && rec.Owner != s.Replica }

// newLease returns a lease that starts now, or nil if the service is not a replica. Call it before
// the transaction that stores the lease, so that it expires here no later than the other replicas
// assume.
func (s *Service) newLease() *tofu.Lease {
	if s.Replica == "" {
		return nil
	}
	return &tofu.Lease{Duration: s.Lease, Expires: tofu.Uptime() + s.Lease}
}

func renewLease(tx store.Tx, uid string, l *tofu.Lease) error {
	if l == nil {
		return nil
	}
	return tx.PutBlob(blobName(uid, "lease"), fmt.Append(nil, l.Expires))
}

// checkAbandoned returns an error that wraps ErrRunning, unless the lease of a remote run has expired.
func (s *Service) checkAbandoned(r store.Reader, rec *Record) error {
	renewal, err := r.Blob(blobName(rec.UID, "lease"))
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return err
	}
	observer, _ := s.leases.LoadOrStore(rec.UID, new(lease.Observer))
	// Include the run ID, so that the start of a new run counts as a renewal.
	value := append([]byte(rec.Run.ID), renewal...)
	switch age := observer.(*lease.Observer).Age(value); {
	case age >= s.Lease:
		return nil
	case age >= s.Lease/3:
		return &OwnerError{Replica: rec.Owner, Lease: s.Lease}
	}
	return ErrRunning
}

// OwnerError means that the replica that owns a run has stopped renewing its lease. It wraps
// ErrRunning.
type OwnerError struct {
	Replica string
	Lease   time.Duration
}

func (e *OwnerError) Error() string {
	return fmt.Sprintf("replica %s, which runs the apply, is not responding; waiting up to %s for its lease to expire", e.Replica, e.Lease)
}

func (e *OwnerError) Unwrap() error { return ErrRunning }

// settleOwn settles a run that this service started. A single server leaves retries to the tenant
// controller. A replica retries by itself, because the controller runs on the leader, which cannot
// read this replica's outcome and state files.
func (s *Service) settleOwn(uid, run string) error {
	deadline := time.Now().Add(s.Lease)
	for {
		rec, err := s.Record(s.ctx, uid)
		if err == nil && rec.isRunning(run) {
			err = s.settle(s.ctx, uid, nil)
		}
		if errors.Is(err, store.ErrUnavailable) {
			deadline = time.Now().Add(s.Lease)
		}
		if err == nil || s.Replica == "" || time.Now().After(deadline) {
			return err
		}
		select {
		case <-s.ctx.Done():
			return err
		case <-time.After(progressInterval):
		}
	}
}
