//go:build integration && soak

//soak:part vm-scenarios

package snapshot_test

import (
	"errors"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestPartRetryLimit(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	fails := map[int]int{2: 2, 4: 3}
	fx.proxy.set(func() {
		fx.proxy.intercept = func(rw http.ResponseWriter, r *http.Request) bool {
			n, _ := strconv.Atoi(r.URL.Query().Get("partNumber"))
			attempt := fx.proxy.sent(n)
			if !strings.HasSuffix(r.URL.Path, "/rootfs") || fails[n] == 0 || attempt > fails[n] {
				return false
			}
			if attempt == fails[n]-1 { // Drop the connection without a response.
				io.CopyN(io.Discard, r.Body, mib)
				panic(http.ErrAbortHandler)
			}
			io.Copy(io.Discard, r.Body)
			http.Error(rw, "X-Amz-Signature=secret", http.StatusInternalServerError)
			return true
		}
	})
	fx.startReconciler()
	u := fx.begin()
	fx.upload(s.ID, u)
	got := fx.wait(s.ID, finished)
	if got.Status != metalv1.SnapshotFailed || got.Error == nil || got.Error.Code != metalv1.CodeUnavailable || !strings.Contains(got.Error.Message, "part 4 of rootfs") ||
		strings.Contains(got.Error.Message, "secret") || len(got.Artifacts[0].Parts) != 3 {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	if fx.proxy.sent(2) != 3 || fx.proxy.sent(4) != 3 || fx.proxy.sent(5) != 0 {
		t.Errorf("parts were sent %v", fx.proxy.put)
	}
	fx.upload(s.ID, u)
	fx.verify(fx.wait(s.ID, finished))
	if fx.proxy.sent(1) != 1 || fx.proxy.sent(3) != 1 {
		t.Errorf("parts were sent %v", fx.proxy.put)
	}
	fx.upload(s.ID, u) // idempotent
	fx.verify(fx.wait(s.ID, finished))
	if fx.proxy.sent(1) != 1 {
		t.Error("completed upload was restarted")
	}
}

func TestUploadResumesWithFreshURLs(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	u := fx.begin()
	rootfs := u.Artifacts[0]
	old := fx.s3.Expired("rootfs", rootfs.UploadID, part, parts)
	expired := rootfs
	expired.Parts = append(append([]metalv1.PartTarget(nil), rootfs.Parts[:2]...), old.Parts[2:]...)
	u.Artifacts[0] = expired
	fx.startReconciler()
	fx.upload(s.ID, u)
	got := fx.wait(s.ID, finished)
	if got.Status != metalv1.SnapshotFailed || got.Error.Code != metalv1.CodeInvalidRequest || !strings.Contains(got.Error.Message, "part 3 of rootfs: server returned 403") ||
		!strings.Contains(got.Error.Message, "fresh URLs") || len(got.Artifacts[0].Parts) != 2 {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	u.Artifacts[0] = rootfs
	fx.upload(s.ID, u)
	fx.verify(fx.wait(s.ID, finished))
	if fx.proxy.sent(1) != 1 || fx.proxy.sent(2) != 1 {
		t.Errorf("parts were sent %v", fx.proxy.put)
	}
}

func TestInvalidPartIsUploadedAgain(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	badETags := 1
	fx.proxy.set(func() {
		fx.proxy.modifyResponse = func(r *http.Response) error {
			if r.Request.URL.Query().Get("partNumber") == "2" && badETags > 0 {
				badETags--
				r.Header.Set("ETag", `"00000000000000000000000000000000"`)
			}
			return nil
		}
	})
	fx.startReconciler()
	fx.upload(s.ID, fx.begin())
	fx.verify(fx.wait(s.ID, finished))

	s = fx.create()
	fx.proxy.set(func() { badETags = 1000 })
	u := fx.begin()
	fx.upload(s.ID, u)
	if got := fx.wait(s.ID, finished); got.Status != metalv1.SnapshotFailed || !strings.Contains(got.Error.Message, "InvalidPart") {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
}

// When the completion response is lost, the retry gets NoSuchUpload.
func TestLostCompletionResponse(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	fx.proxy.set(func() {
		lost := map[string]bool{}
		fx.proxy.modifyResponse = func(r *http.Response) error {
			if r.Request.Method == http.MethodPost && r.StatusCode == http.StatusOK && !lost[r.Request.URL.Path] {
				lost[r.Request.URL.Path] = true
				return errors.New("lost")
			}
			return nil
		}
	})
	fx.startReconciler()
	fx.upload(s.ID, fx.begin())
	fx.verify(fx.wait(s.ID, finished))
}

// After a restart, NoSuchUpload could mean that the upload was aborted, so it is a failure.
func TestAbortedUploadFailsAfterRestart(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	fx.proxy.set(func() {
		fx.proxy.intercept = func(_ http.ResponseWriter, r *http.Request) bool {
			if r.Method == http.MethodPost {
				panic(http.ErrAbortHandler)
			}
			return false
		}
	})
	fx.startReconciler()
	u := fx.begin()
	fx.upload(s.ID, u)
	if got := fx.wait(s.ID, finished); got.Status != metalv1.SnapshotFailed || got.Error.Code != metalv1.CodeUnavailable {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	fx.close()
	fx.s3.Abort("rootfs", u.Artifacts[0].UploadID)
	fx.proxy.set(func() { fx.proxy.intercept = nil })
	fx.start()
	fx.upload(s.ID, u)
	fx.startReconciler()
	if got := fx.wait(s.ID, finished); got.Status != metalv1.SnapshotFailed || !strings.Contains(got.Error.Message, "start a new multipart upload") {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	fx.upload(s.ID, fx.begin())
	fx.verify(fx.wait(s.ID, finished))
}
