package images

import (
	"cmp"
	"context"
	"crypto/md5"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Hosts upload snapshots with the multipart protocol of S3. The server stores each part as a blob,
// so that an upload survives a restart of either side, and joins them once the host is done.
const (
	defaultPartSize = 32 << 20
	// maxParts keeps the URLs within the size of a request to a host.
	maxParts = 1000
	// maxPartBytes is the limit of S3.
	maxPartBytes = 5 << 30
)

// parts returns the size and number of the parts of an artifact.
func (s *Service) parts(a metalv1.Artifact) (size int64, count int) {
	size = max(s.partSize, (a.StoredSizeBytes+maxParts-1)/maxParts)
	return size, int((a.StoredSizeBytes + size - 1) / size)
}

func partKey(uid, number string) string { return incomingKey(uid + "." + number) }

// uploadRequest builds the request that tells host where to upload the artifacts. The result is
// deterministic, so sending it again resumes the upload.
func (s *Service) uploadRequest(snapshot *atlas.Snapshot, host *atlas.Host, artifacts []metalv1.Artifact) (req metalv1.SnapshotUpload) {
	for _, a := range artifacts {
		path := uploadsPath + snapshot.UID + "/" + a.Name
		size, count := s.parts(a)
		upload := metalv1.ArtifactUpload{Name: a.Name, UploadID: snapshot.UID + "-" + a.Name, PartSizeBytes: size, CompleteURL: s.signedURL(host, path)}
		for n := 1; n <= count; n++ {
			upload.Parts = append(upload.Parts, metalv1.PartTarget{Number: n, URL: s.signedURL(host, fmt.Sprintf("%s/%d", path, n))})
		}
		req.Artifacts = append(req.Artifacts, upload)
	}
	return req
}

// maxStoredBytes bounds the size that a host may declare for a disk. It leaves ample room for the
// overhead of the image format and of compression.
func maxStoredBytes(diskMiB int64) int64 { return (diskMiB + diskMiB/8 + 64) << 20 }

// uploadSize returns the declared size of the disk of the snapshot with the given UID, or an error
// if the snapshot does not accept data.
func (s *Service) uploadSize(ctx context.Context, uid string) (size int64, err error) {
	err = s.cfg.Store.View(ctx, func(r store.Reader) error {
		found, _, err := atlas.Snapshots.List(r, store.Query{Index: atlas.ByBlob, Value: uid, Limit: 1})
		if err != nil {
			return err
		}
		if len(found) == 0 || found[0].Status.Progress == nil {
			return rest.NotFound("the snapshot is not being uploaded")
		}
		size = found[0].Status.Progress.TotalBytes
		return nil
	})
	return size, err
}

// partLimit returns the size of a part of a disk of total bytes, or 0 if there is no such part.
func (s *Service) partLimit(total int64, number string) int64 {
	size, count := s.parts(metalv1.Artifact{StoredSizeBytes: total})
	n, err := strconv.Atoi(number)
	if err != nil || n < 1 || n > count {
		return 0
	}
	return min(size, total-int64(n-1)*size)
}

// putPart implements S3's UploadPart.
func (s *Service) putPart(w http.ResponseWriter, r *http.Request) error {
	ctx, uid := r.Context(), r.PathValue("uid")
	total, err := s.uploadSize(ctx, uid)
	if err != nil {
		return err
	}
	w, body := rest.Bulk(w, r, stallTimeout)
	sum := md5.New()
	body = io.TeeReader(body, sum)
	if r.PathValue("file") == atlasv1.FileRootFS {
		number := r.PathValue("part")
		key, limit := partKey(uid, number), s.partLimit(total, number)
		if limit == 0 || r.ContentLength > limit {
			return rest.BadRequest("part %s exceeds the declared size of the disk, which leaves it %d bytes", number, limit)
		}
		limited := &failureReader{Reader: http.MaxBytesReader(nil, io.NopCloser(body), limit)} // the length may be unknown
		err = s.blobs.write(ctx, uid, key, func() error { return s.cfg.Blobs.Put(ctx, key, limited) })
		if err == nil {
			s.partError.Store(nil)
		} else if limited.err == nil && ctx.Err() == nil {
			s.partError.Store(new(err))
		}
	} else {
		_, err = io.Copy(io.Discard, body) // the host also sends files that the server already has
	}
	if err != nil {
		return rest.Unavailable("store the part: %s", err)
	}
	if want := r.Header.Get("Content-Md5"); want != "" && want != base64.StdEncoding.EncodeToString(sum.Sum(nil)) {
		return rest.Unavailable("the part does not match its Content-MD5; send it again")
	}
	w.Header().Set("ETag", fmt.Sprintf(`"%x"`, sum.Sum(nil)))
	w.WriteHeader(http.StatusOK)
	return nil
}

// completeUpload implements S3's CompleteMultipartUpload, but only acknowledges the request. The
// controller joins the parts later, because it is not limited by the host's timeout.
func (s *Service) completeUpload(w http.ResponseWriter, r *http.Request) error {
	if _, err := s.uploadSize(r.Context(), r.PathValue("uid")); err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/xml")
	_, _ = io.WriteString(w, "<CompleteMultipartUploadResult/>") // the host repeats the request if this fails
	return nil
}

// assemble joins the parts of a snapshot's disk, verifies it and makes the snapshot ready.
func (s *Service) assemble(ctx context.Context, snapshot *atlas.Snapshot, disk metalv1.Artifact) error {
	if err := s.cfg.Blobs.CheckSpace(disk.StoredSizeBytes); err != nil {
		return fmt.Errorf("store the disk: %w", err)
	}
	_, count := s.parts(disk)
	r, w := io.Pipe()
	done := make(chan struct{})
	go func() {
		defer close(done)
		parts := &partReader{ctx: ctx, blobs: s.cfg.Blobs, uid: snapshot.UID, count: count}
		w.CloseWithError(copyVerified(w, parts, disk))
	}()
	defer func() {
		_ = r.Close()
		<-done
	}()
	err := s.blobs.add(ctx, r, "", disk.StoredSizeBytes, func(tx store.Tx, f received) error {
		latest, err := current(tx, atlas.Snapshots, snapshot)
		if err != nil {
			return err
		}
		status := &latest.Status
		setFile(&status.Content, atlasv1.FileRootFS, f)
		status.Progress = nil
		status.Resources.DiskMiB = max(status.Resources.DiskMiB, f.diskMiB)
		setState(&status.Readiness, reasonStored, describeExcluded(status.ExcludedVolumes))
		return atlas.Snapshots.Update(tx, latest)
	})
	if err != nil {
		return fmt.Errorf("store the disk: %w", err)
	}
	return nil
}

// copyVerified copies the compressed parts to w, and fails unless they decompress to the artifact.
func copyVerified(w io.Writer, parts *partReader, a metalv1.Artifact) error {
	defer parts.close()
	plain, err := newZstdReader(io.TeeReader(parts, w))
	if err != nil {
		return fmt.Errorf("start the zstd decoder: %w", err)
	}
	defer plain.Close()
	sum := sha256.New()
	n, err := io.Copy(sum, io.LimitReader(plain, a.SizeBytes+1))
	switch {
	case errors.Is(parts.err, blob.ErrNotFound):
		return permanentf("a part of the upload has disappeared: %w", parts.err)
	case parts.err != nil:
		return parts.err
	case err != nil || n != a.SizeBytes || hex.EncodeToString(sum.Sum(nil)) != a.SHA256:
		return permanentf("the upload does not match the host's digest")
	}
	return nil
}

// partReader reads the parts of an upload in order.
type partReader struct {
	ctx         context.Context
	blobs       blob.Store
	uid         string
	count, last int
	part        io.ReadCloser
	// err is the failure of the blob store, which the decoder could mistake for corrupt data.
	err error
}

func (r *partReader) Read(p []byte) (int, error) {
	r.err = cmp.Or(r.err, r.ctx.Err())
	if r.err != nil {
		return 0, r.err
	}
	if r.part == nil {
		if r.last == r.count {
			return 0, io.EOF
		}
		part, err := r.blobs.Get(r.ctx, partKey(r.uid, fmt.Sprint(r.last+1)))
		if err != nil {
			r.err = err
			return 0, err
		}
		r.part, r.last = part, r.last+1
	}
	n, err := r.part.Read(p)
	if errors.Is(err, io.EOF) {
		r.close()
		return n, nil
	}
	r.err = err
	return n, err
}

func (r *partReader) close() {
	if r.part != nil {
		_ = r.part.Close()
		r.part = nil
	}
}
