package apply

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

// versionTable holds a [StateInfo] for each retained state version, keyed by tenant UID.
const versionTable = "states"

// putVersion stores a new state version, makes it rec.State and prunes the oldest version. The caller
// must write rec.
func (s *Service) putVersion(tx store.Tx, rec *Record, next *StateInfo, body []byte) error {
	if err := tx.PutBlob(stateBlob(rec.UID, next.Version), body); err != nil {
		return fmt.Errorf("store state version %d: %w", next.Version, err)
	}
	raw, err := json.Marshal(next)
	if err != nil {
		return fmt.Errorf("encode the metadata of state version %d: %w", next.Version, err)
	}
	if _, err := tx.Append(versionTable, rec.UID, raw); err != nil {
		return fmt.Errorf("store the metadata of state version %d: %w", next.Version, err)
	}
	rec.State = next
	old := next.Version - int64(s.KeepStates)
	if old <= 0 {
		return nil
	}
	if err := tx.DeleteBlob(stateBlob(rec.UID, old)); err != nil && !errors.Is(err, store.ErrNotFound) {
		return fmt.Errorf("prune state version %d: %w", old, err)
	}
	rows, err := tx.Scan(versionTable, store.Scan{Key: rec.UID, NewestFirst: true, Limit: s.KeepStates + 1})
	if err != nil || len(rows) <= s.KeepStates {
		return err
	}
	return tx.Trim(versionTable, rec.UID, rows[s.KeepStates].ID+1)
}

// StateVersions returns a tenant's retained state versions, newest first. The first is current
// unless it is marked as deleted. It returns store.ErrNotFound if the tenant does not exist.
func (s *Service) StateVersions(ctx context.Context, tenant string) (out []StateInfo, err error) {
	err = s.Store.View(ctx, func(r store.Reader) error {
		out = []StateInfo{}
		rec, err := recordOf(r, tenant)
		if err != nil {
			return err
		}
		rows, err := r.Scan(versionTable, store.Scan{Key: rec.UID, NewestFirst: true})
		if err != nil {
			return fmt.Errorf("list the state versions of tenant %q: %w", tenant, err)
		}
		for i, row := range rows {
			var v StateInfo
			if err := json.Unmarshal(row.Data, &v); err != nil {
				return fmt.Errorf("decode state version row %d of tenant %q: %w", row.ID, tenant, err)
			}
			v.Deleted = i == 0 && rec.State != nil && rec.State.Deleted
			out = append(out, v)
		}
		return nil
	})
	return out, err
}

// StateVersion returns an encrypted state version, or store.ErrNotFound.
func (s *Service) StateVersion(ctx context.Context, tenant string, version int64) (body []byte, err error) {
	err = s.Store.View(ctx, func(r store.Reader) error {
		rec, err := recordOf(r, tenant)
		if err != nil {
			return err
		}
		body, err = r.Blob(stateBlob(rec.UID, version))
		if errors.Is(err, store.ErrNotFound) {
			return fmt.Errorf("state version %d of tenant %q: %w", version, tenant, store.ErrNotFound)
		}
		return err
	})
	return body, err
}

// RestoreState copies an earlier state version to a new current version on behalf of user by. It
// first plans spec against that version, and returns cloud.ErrRefused if the plan would destroy
// anything, or if the version precedes the last step of a rotation.
func (s *Service) RestoreState(ctx context.Context, spec Spec, version int64, by string) (*StateInfo, error) {
	before, err := s.Record(ctx, spec.UID)
	if err != nil {
		return nil, err
	}
	if before.State != nil && before.State.Version == version && !before.State.Deleted {
		return nil, cloud.Refusedf("state version %d is already current", version)
	}
	body, err := s.StateVersion(ctx, spec.Tenant, version)
	if err != nil {
		return nil, err
	}
	if version < before.RekeyedVersion {
		return nil, cloud.Refusedf("cannot restore state version %d: it is from before a rotation, which has replaced its passphrase", version)
	}
	result, err := s.plan(ctx, spec, body)
	if err != nil {
		return nil, err
	}
	destructive := func(c cloudv1.PlanChange) bool { return c.Action != "create" && c.Action != "update" }
	if destroyed := result.describe(destructive); len(destroyed) > 0 {
		return nil, cloud.Refusedf("cannot restore state version %d: the next apply would destroy %s", version, strings.Join(destroyed, ", "))
	}
	projected, err := s.pull(ctx, readGrant{spec.UID, version})
	if err != nil {
		return nil, err
	}
	if projected == nil {
		return nil, cloud.Refusedf("the state of tenant %q was erased during the restore", spec.Tenant)
	}
	if err := s.acquire(spec.UID, spec.Tenant, true); err != nil {
		return nil, cloud.Refusedf("an apply is running for tenant %q: wait for it to finish", spec.Tenant)
	}
	defer s.release(spec.UID)
	env, err := tofu.ReadEnvelope(body)
	if err != nil {
		return nil, fmt.Errorf("read state version %d: %w", version, err)
	}
	var next *StateInfo
	err = s.updateAudited(ctx, spec.Tenant, by, "restore-state", map[string]any{"version": version}, func(tx store.Tx, rec *Record) error {
		if rec.Run != nil || rec.State == nil || before.State == nil || rec.State.Version != before.State.Version {
			return cloud.Refusedf("the state of tenant %q changed during the restore: review it and try again", spec.Tenant)
		}
		next = &StateInfo{
			Version: rec.State.Version + 1, Serial: env.Serial, Lineage: env.Lineage, MD5: tofu.ContentMD5(body),
			StoredAt: s.Now().UTC(), Size: int64(len(body)), RestoredFrom: version,
		}
		if err := s.putVersion(tx, rec, next, body); err != nil {
			return err
		}
		projected.version = next.Version
		rec.setProjection(projected)
		rec.Applied = ""
		rec.Drift = nil
		return nil
	})
	return next, err
}
