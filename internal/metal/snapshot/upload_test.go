//go:build integration

package snapshot_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/snapshot"
)

func TestInvalidUploads(t *testing.T) {
	fx := newFixture(t)
	fx.startReconciler()
	s := fx.create()
	fx.wait(s.ID, staged)
	for name, change := range map[string]func(*metalv1.SnapshotUpload){
		"no artifacts":       func(u *metalv1.SnapshotUpload) { u.Artifacts = nil },
		"missing artifact":   func(u *metalv1.SnapshotUpload) { u.Artifacts = u.Artifacts[:2] },
		"duplicate artifact": func(u *metalv1.SnapshotUpload) { u.Artifacts[1] = u.Artifacts[0] },
		"unknown artifact":   func(u *metalv1.SnapshotUpload) { u.Artifacts[1].Name = "memory" },
		"no upload id":       func(u *metalv1.SnapshotUpload) { u.Artifacts[0].UploadID = "" },
		"small parts":        func(u *metalv1.SnapshotUpload) { u.Artifacts[0].PartSizeBytes = 1 << 20 },
		"huge parts":         func(u *metalv1.SnapshotUpload) { u.Artifacts[0].PartSizeBytes = 6 << 30 },
		"no parts":           func(u *metalv1.SnapshotUpload) { u.Artifacts[0].Parts = nil },
		"too few parts":      func(u *metalv1.SnapshotUpload) { u.Artifacts[0].Parts = u.Artifacts[0].Parts[:parts-1] },
		"parts from zero":    func(u *metalv1.SnapshotUpload) { u.Artifacts[0].Parts[0].Number = 0 },
		"parts out of order": func(u *metalv1.SnapshotUpload) { u.Artifacts[0].Parts[2].Number = 2 },
		"file URL":           func(u *metalv1.SnapshotUpload) { u.Artifacts[0].Parts[1].URL = "file:///etc/shadow" },
		"no complete URL":    func(u *metalv1.SnapshotUpload) { u.Artifacts[0].CompleteURL = "" },
		"relative URL":       func(u *metalv1.SnapshotUpload) { u.Artifacts[0].CompleteURL = "/x?secret" },
	} {
		u := fx.begin()
		change(&u)
		if _, err := fx.snapshots.Upload(t.Context(), s.ID, u); !errors.Is(err, snapshot.ErrInvalidUpload) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v", name, err)
		}
	}
	if got := fx.wait(s.ID, staged); got.Status != metalv1.SnapshotStaged {
		t.Errorf("status after rejected uploads = %s", got.Status)
	}
}

func TestUnknownUploadID(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	u := fx.begin()
	fx.s3.Abort("rootfs", u.Artifacts[0].UploadID)
	fx.startReconciler()
	fx.upload(s.ID, u)
	if got := fx.wait(s.ID, finished); got.Status != metalv1.SnapshotFailed || !strings.Contains(got.Error.Message, "upload ID does not exist") {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	fresh := fx.begin()
	fx.upload(s.ID, fresh)
	fx.verify(fx.wait(s.ID, finished))
}

func TestCrossOriginRedirect(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	requests := make(chan struct{}, 10)
	other := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { requests <- struct{}{} }))
	defer other.Close()
	fx.proxy.set(func() {
		fx.proxy.intercept = func(rw http.ResponseWriter, r *http.Request) bool {
			http.Redirect(rw, r, other.URL, http.StatusTemporaryRedirect)
			return true
		}
	})
	fx.startReconciler()
	fx.upload(s.ID, fx.begin())
	if got := fx.wait(s.ID, finished); got.Status != metalv1.SnapshotFailed || !strings.Contains(got.Error.Message, "redirects") || len(requests) != 0 {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
}

func TestTruncatedStagedFile(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	fx.startReconciler()
	fx.wait(s.ID, staged)
	if err := os.Truncate(filepath.Join(fx.base, "snapshots", s.ID, "rootfs.zst"), mib); err != nil {
		t.Fatal(err)
	}
	fx.upload(s.ID, fx.begin())
	if got := fx.wait(s.ID, finished); got.Status != metalv1.SnapshotFailed || !strings.Contains(got.Error.Message, "corrupt") {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
}

func TestUploadInProgressIsInUse(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	u := fx.begin()
	fx.upload(s.ID, u)
	if err := fx.snapshots.Delete(t.Context(), s.ID); !errors.Is(err, snapshot.ErrInUse) {
		t.Errorf("Delete: %v", err)
	}
	if _, err := fx.snapshots.Upload(t.Context(), s.ID, fx.begin()); !errors.Is(err, snapshot.ErrInUse) {
		t.Errorf("another upload: %v", err)
	}
	fx.upload(s.ID, u)
	fx.startReconciler()
	fx.verify(fx.wait(s.ID, finished))
	fx.upload(s.ID, u) // once more
	err := fx.db.View(t.Context(), func(reader store.Reader) error {
		r, err := snapshot.Records.Get(reader, s.ID)
		if err != nil {
			return err
		}
		for _, a := range r.Status.Artifacts {
			if !a.Completed || len(a.Upload.Parts) > 0 || a.Upload.CompleteURL != "" {
				t.Errorf("completed artifact = %+v, want no URLs", a)
			}
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}
