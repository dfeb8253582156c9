package snapshot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cenkalti/backoff/v7"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/snapshot/s3"
)

// Limits of S3 multipart uploads.
const (
	MinPartBytes = 5 << 20
	MaxPartBytes = 5 << 30
	MaxParts     = 10_000
)

// validate performs the checks that do not depend on the snapshot. Errors never include URLs.
func validate(u metalv1.SnapshotUpload) error {
	seen := map[string]bool{}
	for _, a := range u.Artifacts {
		if seen[a.Name] {
			return invalid("artifacts: duplicate name %q", a.Name)
		}
		seen[a.Name] = true
		switch {
		case a.UploadID == "":
			return invalid("%s: upload_id is required", a.Name)
		case a.PartSizeBytes < MinPartBytes || a.PartSizeBytes > MaxPartBytes:
			return invalid("%s: part_size_bytes must be between %d and %d", a.Name, int64(MinPartBytes), int64(MaxPartBytes))
		case len(a.Parts) == 0 || len(a.Parts) > MaxParts:
			return invalid("%s: must have between 1 and %d parts", a.Name, MaxParts)
		case !validURL(a.CompleteURL):
			return invalid("%s: complete_url must be an absolute http or https URL", a.Name)
		}
		for i, p := range a.Parts {
			if p.Number != i+1 {
				return invalid("%s: parts must be numbered consecutively from 1", a.Name)
			}
			if !validURL(p.URL) {
				return invalid("%s: the URL of part %d must be an absolute http or https URL", a.Name, p.Number)
			}
		}
	}
	return nil
}

func validURL(raw string) bool {
	u, err := url.Parse(raw)
	if err != nil || len(raw) > 8192 {
		return false
	}
	return u.Host != "" && (u.Scheme == "http" || u.Scheme == "https")
}

func invalid(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrInvalidUpload, fmt.Sprintf(format, args...))
}

// startUpload records the upload targets. An artifact keeps its progress if its upload ID and part
// size are unchanged.
func startUpload(st *State, u metalv1.SnapshotUpload) error {
	targets := map[string]*metalv1.ArtifactUpload{}
	for _, a := range u.Artifacts {
		targets[a.Name] = &a
	}
	if len(targets) != len(st.Artifacts) {
		return invalid("artifacts: must list exactly the snapshot's %d artifacts", len(st.Artifacts))
	}
	for i := range st.Artifacts {
		a := &st.Artifacts[i]
		to := targets[a.Name]
		if to == nil {
			return invalid("artifacts: %s is missing", a.Name)
		}
		if need := partCount(a, to.PartSizeBytes); len(to.Parts) < need {
			return invalid("%s: %d parts are required at this part size", a.Name, need)
		}
		resumes := a.Upload != nil && a.Upload.UploadID == to.UploadID && a.Upload.PartSizeBytes == to.PartSizeBytes
		if !resumes {
			if st.Status == metalv1.SnapshotUploading {
				return ErrInUse
			}
			a.reset()
		}
		if !a.Completed {
			a.Upload = to
		}
	}
	if st.Status != metalv1.SnapshotCompleted || slices.ContainsFunc(st.Artifacts, func(a artifactState) bool { return !a.Completed }) {
		st.Status = metalv1.SnapshotUploading
		st.Error = nil
	}
	st.UploadRequests++
	return nil
}

// partCount returns the number of parts that an artifact needs, or 0 if it is not staged yet.
func partCount(a *artifactState, size int64) int { return int((a.StoredSizeBytes + size - 1) / size) }

// upload sends the remaining parts. It records each one, so that it can resume after a restart.
func (s *Store) upload(ctx context.Context, id string) error {
	r, err := s.load(ctx, id)
	if err != nil {
		return fmt.Errorf("load snapshot: %w", err)
	}
	for i := range r.Status.Artifacts {
		if r.Status.Artifacts[i].Completed {
			continue
		}
		if err := s.uploadArtifact(ctx, id, i); err != nil {
			return err
		}
	}
	return s.updateState(ctx, id, func(st *State) {
		st.Status = metalv1.SnapshotCompleted
		st.Error = nil
		st.UsedAt = s.Now().UTC()
	})
}

func (s *Store) uploadArtifact(ctx context.Context, id string, i int) error {
	a, err := s.loadArtifact(ctx, id, i)
	if err != nil {
		return err
	}
	file, err := os.Open(filepath.Join(s.dir(id), a.Name+stagedSuffix))
	if err != nil {
		return fmt.Errorf("open %s: %w", a.Name, fsutil.StripPath(err))
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return fmt.Errorf("stat %s: %w", a.Name, fsutil.StripPath(err))
	}
	if info.Size() != a.StoredSizeBytes {
		return permanentf(metalv1.CodeInternal, "staged %s is corrupt; take a new snapshot", a.Name)
	}
	need := partCount(&a, a.Upload.PartSizeBytes)
	if need > len(a.Upload.Parts) {
		return permanentf(metalv1.CodeInvalidRequest, "%s is %d bytes and needs %d parts at this part size; retry the upload with enough parts",
			a.Name, a.StoredSizeBytes, need)
	}
	for retried := false; ; retried = true {
		if err := s.uploadParts(ctx, id, i, file, need); err != nil {
			return err
		}
		err := s.complete(ctx, id, i)
		var s3Err *s3.Error
		if errors.As(err, &s3Err) && s3Err.Code == s3.InvalidPart && !retried {
			// The server lost a part that it acknowledged. Upload all parts again, once.
			if err := s.updateState(ctx, id, func(st *State) { st.Artifacts[i].reset() }); err != nil {
				return fmt.Errorf("reset upload of %s: %w", a.Name, err)
			}
			continue
		}
		return asFault(a.Name, err)
	}
}

// loadArtifact rereads an artifact, whose URLs may have been renewed.
func (s *Store) loadArtifact(ctx context.Context, id string, i int) (artifactState, error) {
	r, err := s.load(ctx, id)
	if err != nil {
		return artifactState{}, fmt.Errorf("load snapshot: %w", err)
	}
	return r.Status.Artifacts[i], nil
}

func (s *Store) uploadParts(ctx context.Context, id string, i int, file *os.File, need int) error {
	for number := 1; number <= need; number++ {
		a, err := s.loadArtifact(ctx, id, i)
		if err != nil {
			return err
		}
		if a.hasPart(number) {
			continue
		}
		offset := int64(number-1) * a.Upload.PartSizeBytes
		n := min(a.Upload.PartSizeBytes, a.StoredSizeBytes-offset)
		var etag string
		err = s.withRetry(ctx, func() (err error) {
			etag, err = s.S3.PutPart(ctx, a.Upload.Parts[number-1].URL, file, offset, n)
			return err
		})
		if err != nil {
			return asFault(fmt.Sprintf("part %d of %s", number, a.Name), err)
		}
		err = s.updateState(ctx, id, func(st *State) {
			parts := append(st.Artifacts[i].Parts, metalv1.ArtifactPart{Number: number, ETag: etag, SizeBytes: n})
			slices.SortFunc(parts, func(a, b metalv1.ArtifactPart) int { return cmp.Compare(a.Number, b.Number) })
			st.Artifacts[i].Parts = parts
			st.UsedAt = s.Now().UTC()
		})
		if err != nil {
			return fmt.Errorf("record part %d of %s: %w", number, a.Name, err)
		}
	}
	return nil
}

// complete finishes a multipart upload. NoSuchUpload counts as success only if this process sent an
// earlier completion request whose response was lost; otherwise the upload may have been aborted.
func (s *Store) complete(ctx context.Context, id string, i int) error {
	a, err := s.loadArtifact(ctx, id, i)
	if err != nil {
		return err
	}
	parts := make([]s3.Part, len(a.Parts))
	for j, p := range a.Parts {
		parts[j] = s3.Part{Number: p.Number, ETag: p.ETag}
	}
	err = s.withRetry(ctx, func() error {
		err := s.S3.Complete(ctx, a.Upload.CompleteURL, parts)
		var s3Err *s3.Error
		_, unconfirmed := s.unconfirmed.Load(a.Upload.UploadID)
		if errors.As(err, &s3Err) && s3Err.Code == s3.NoSuchUpload && unconfirmed {
			return nil
		}
		if s3Err != nil && !s3Err.Permanent() {
			s.unconfirmed.Store(a.Upload.UploadID, true)
		}
		return err
	})
	if err != nil {
		return err
	}
	err = s.updateState(ctx, id, func(st *State) {
		stored := &st.Artifacts[i]
		stored.Completed = true
		// The URLs are large and no longer needed.
		stored.Upload.Parts = nil
		stored.Upload.CompleteURL = ""
	})
	if err != nil {
		return fmt.Errorf("record completed upload of %s: %w", a.Name, err)
	}
	s.unconfirmed.Delete(a.Upload.UploadID)
	return nil
}

// withRetry calls f up to maxRequestAttempts times while it fails with a temporary S3 error.
func (s *Store) withRetry(ctx context.Context, f func() error) error {
	_, err := backoff.Retry(ctx, func() (struct{}, error) {
		err := f()
		var s3Err *s3.Error
		if !errors.As(err, &s3Err) || s3Err.Permanent() {
			err = backoff.Permanent(err)
		}
		return struct{}{}, err
	}, backoff.WithBackOff(retry.NewBackOff(s.Backoff, time.Minute)), backoff.WithMaxTries(maxRequestAttempts), backoff.WithMaxElapsedTime(0))
	return backoff.LastError(err)
}

// asFault converts an S3 error to a failure that is reported to the client.
func asFault(what string, err error) error {
	var s3Err *s3.Error
	if !errors.As(err, &s3Err) {
		return err
	}
	if s3Err.Code == s3.NoSuchUpload {
		return permanentf(metalv1.CodeInvalidRequest, "upload %s: the upload ID does not exist; start a new multipart upload", what)
	}
	if s3Err.Permanent() {
		return permanentf(metalv1.CodeInvalidRequest, "upload %s: %s; retry the upload with fresh URLs", what, s3Err)
	}
	return permanentf(metalv1.CodeUnavailable, "upload %s: %s; repeat the upload request to resume", what, s3Err)
}
