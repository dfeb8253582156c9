package images

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxBytes returns the size of the largest file that an image may have.
func maxBytes(file string) int64 {
	if file == atlasv1.FileRootFS {
		return 64 << 30
	}
	return 1 << 30
}

// pendingFiles returns the first file that the server has to download for img, if any, and the files that
// have to be uploaded. lost names the files that have disappeared from the blob store.
func pendingFiles(img *atlas.Image, lost []string) (download string, uploads []string) {
	for _, name := range fileNames {
		source := sourceOf(&img.Spec, name)
		_, stored := img.Status.Content.Files[name]
		switch {
		case stored && !slices.Contains(lost, name):
		case img.Spec.Snapshot != "" && name == atlasv1.FileRootFS && !stored:
			download = name
		case img.Spec.Catalog != "" && name == atlasv1.FileRootFS:
			download = name
		case source == nil:
		case source.URL == "":
			uploads = append(uploads, name)
		case download == "":
			download = name
		}
	}
	return download, uploads
}

// describeImage sets the conditions of img, but keeps those that a download has set.
func describeImage(img *atlas.Image, lost []string) {
	state := &img.Status.Readiness
	download, uploads := pendingFiles(img, lost)
	if download != "" {
		if !slices.Contains([]string{reasonDownloading, reasonRetrying, reasonFailed}, atlas.ReadyCondition(*state).Reason) {
			setState(state, reasonPending, "waiting to download "+download)
		}
		return
	}
	img.Status.Progress = nil
	switch {
	case len(lost) > 0 && img.Spec.Snapshot != "":
		setState(state, reasonBlobMissing, describeLost(img.Status.Content, lost)+"; restore the blob store, or delete the image")
	case len(lost) > 0:
		setState(state, reasonBlobMissing, describeLost(img.Status.Content, lost)+"; restore the blob store, or upload the file to "+uploadPath(img, lost[0]))
	case len(uploads) > 0:
		setState(state, reasonAwaitingUpload, fmt.Sprintf("waiting for %s; upload with PUT %s", strings.Join(uploads, " and "), uploadPath(img, uploads[0])))
	default:
		setState(state, reasonStored, "")
	}
}

func describeLost(c atlasv1.Content, lost []string) string {
	return fmt.Sprintf("the blob store has lost %s (%s)", lost[0], fileKey(c.Files[lost[0]].SHA256))
}

func uploadPath(img *atlas.Image, file string) string {
	return "/api/v1/images/" + img.Name + "/files/" + file
}

func (s *Service) reconcileImage(ctx context.Context, img *atlas.Image) (time.Duration, error) {
	lost, err := s.blobs.missing(ctx, img.Status.Content.Files)
	if err != nil {
		return 0, err
	}
	var described *atlas.Image
	err = s.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
		if described, err = task.Current(tx, atlas.Images, img); err != nil {
			return err
		}
		if described.Revision != img.Revision {
			return store.ErrConflict // the list of lost files may be out of date
		}
		describeImage(described, lost)
		return atlas.Images.Update(tx, described)
	})
	if err != nil {
		return 0, err
	}
	switch file, _ := pendingFiles(described, lost); {
	case file != "" && described.Spec.Catalog != "":
		return s.reconcilePull(ctx, described)
	case file != "" && described.Spec.Snapshot != "":
		return s.reconcileCopy(ctx, described)
	case file != "" && !isStalled(described.Status.Readiness):
		failure := s.download(ctx, described, file, origin{url: sourceOf(&described.Spec, file).URL})
		return 0, s.reportDownload(ctx, described, file, failure)
	case len(lost) > 0:
		return recheckInterval, nil
	case atlas.ReadyCondition(described.Status.Readiness).Reason == reasonPending:
		return pollInterval, nil
	}
	return 0, nil
}

// reportDownload records the failure of a download, if any, and returns it if a retry may help.
func (s *Service) reportDownload(ctx context.Context, img *atlas.Image, file string, failure error) error {
	if failure == nil || imageChanged(failure) {
		return failure
	}
	failure = fmt.Errorf("download %s from %s: %w", file, resource.Truncate(redactURL(sourceOf(&img.Spec, file).URL)), failure)
	reason, remedy := reasonRetrying, "the server will try again"
	if isPermanent(failure) {
		reason = reasonFailed
		remedy = "create the image again, or upload the file to " + uploadPath(img, file)
	}
	err := task.Edit(ctx, s.cfg.Store, atlas.Images, img, func(latest *atlas.Image) {
		if !fileArrived(img, latest) {
			latest.Status.Progress = nil
			setState(&latest.Status.Readiness, reason, failure.Error()+"; "+remedy)
		}
	})
	if err != nil || reason == reasonFailed {
		return err
	}
	return reconcile.Expected(failure)
}

// fileArrived reports whether a file was stored between two versions of an image.
func fileArrived(before, after *atlas.Image) bool {
	return len(after.Status.Content.Files) != len(before.Status.Content.Files) || atlas.ReadyCondition(after.Status.Readiness).Reason == reasonStored
}

// addFile stores r as a file of img. A file that img already has cannot change.
func (s *Service) addFile(ctx context.Context, img *atlas.Image, file string, r io.Reader) error {
	want := img.Status.Content.Files[file].SHA256
	if source := sourceOf(&img.Spec, file); source != nil {
		want = cmp.Or(want, source.SHA256)
	}
	var disk *probe
	var check func() error
	_, known := img.Status.Content.Files[file]
	if file == atlasv1.FileRootFS && !known && img.Spec.Snapshot == "" {
		disk = newProbe(ctx, r)
		defer disk.finish()
		r = disk
		check = func() error { return disk.check(&img.Spec) }
	}
	return s.blobs.add(ctx, r, want, maxBytes(file), check, func(tx store.Tx, f atlasv1.File) error {
		img, err := task.Current(tx, atlas.Images, img)
		if err != nil {
			return err
		}
		content := &img.Status.Content
		if old, ok := content.Files[file]; ok && old != f {
			return store.ErrConflict
		}
		if content.Files == nil {
			content.Files = map[string]atlasv1.File{}
		}
		content.Files[file] = f
		if disk != nil {
			describeDisk(content, &img.Spec, disk.info)
		}
		if atlas.ReadyCondition(img.Status.Readiness).Reason != reasonStored {
			img.Status.Progress = nil
			setState(&img.Status.Readiness, reasonPending, "") // discards the state of a download
		}
		describeImage(img, nil)
		return atlas.Images.Update(tx, img)
	})
}
