package images

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/image"
	metalimages "freehold.dev/freehold/internal/metal/image/library"
	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

type largeHost struct{}

func (largeHost) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{StorageMiB: 1 << 20}, nil
}

// TestRoundTripWithMetal has metald's own code upload a staged snapshot, and download it as an image.
func TestRoundTripWithMetal(t *testing.T) {
	f := newFixture(t, net.Listen, "127.0.0.1:0", &http.Transport{DisableKeepAlives: true})
	f.partSize = snapshot.MinPartBytes
	raw := make([]byte, snapshot.MinPartBytes+1<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(raw)
	copy(raw[510:], "\x55\xaa")
	files := map[string][]byte{"rootfs": raw, "kernel": kernel, "initrd": zstdOf([]byte("an initrd"))}
	source := &atlasv1.ImageSource{}
	f.ok(f.createImage("debian", atlasv1.ImageSpec{RootFS: source, Kernel: source, Initrd: source}))
	f.ok(errors.Join(f.upload("debian", "rootfs", disk), f.upload("debian", "kernel", kernel), f.upload("debian", "initrd", files["initrd"])))
	f.AddVM("web", "h1")

	log, pool := slog.New(slog.DiscardHandler), storage.NewPool(largeHost{})
	cache := must(metalimages.New(metalimages.Config{
		Dir: t.TempDir(), GID: os.Getgid(), Pool: pool, Wake: func(string) {}, Logger: log,
		LargestDiskMiB: func(context.Context, string) (int64, error) { return 0, nil },
	}))
	defer cache.Close()
	db, dir := testkit.Store(t, snapshot.Records.Kind), t.TempDir()
	snapshots := must(snapshot.New(t.Context(), snapshot.Config{Store: db, Dir: dir, Images: cache, Pool: pool, Logger: log}))
	stage(f, db, dir, files)
	m := reconcile.New(db, nil, nil)
	f.ok(m.Add(snapshots.Controller()))
	testkit.Run(t, m.Run)
	serveSnapshots(f.Host("h1"), snapshots)

	must(f.createSnapshot("s", "web"))
	spec := f.ImageSpec(await(f, atlas.Snapshots, "s", reasonStored, "").Status.Content, f.host())
	f.ok(image.Validate(spec, nil).ToAggregate())
	var got image.Files
	wait.NoError(t, "the host has the image", func() (err error) { got, err = cache.Ensure(t.Context(), spec, "vm"); return err })
	for name, path := range map[string]string{"rootfs": got.RootFS, "kernel": got.Kernel, "initrd": got.Initrd} {
		if !bytes.Equal(must(os.ReadFile(path)), files[name]) {
			t.Errorf("the restored %s differs", name)
		}
	}
	f.expectBlobs(disk, kernel, files["initrd"], zstdOf(raw))
	wait.Until(t, "the host's copy is deleted", func() (int, bool) { n := len(must(os.ReadDir(dir))); return n, n == 0 })
}

// stage stores the snapshot "staged" as metald does once it has compressed the files.
func stage(f *fixture, db store.Store, dir string, files map[string][]byte) {
	f.ok(os.Mkdir(filepath.Join(dir, "staged"), 0o700))
	var artifacts []metalv1.Artifact
	for name, data := range files {
		stored := zstdOf(data)
		f.ok(os.WriteFile(filepath.Join(dir, "staged", name+".zst"), stored, 0o600))
		artifacts = append(artifacts, metalv1.Artifact{Name: name, SHA256: digest(data), SizeBytes: int64(len(data)), StoredSizeBytes: int64(len(stored))})
	}
	status := fmt.Appendf(nil, `{"phase":"ready","status":"staged","used_at":"2200-01-01T00:00:00Z","artifacts":%s}`, must(json.Marshal(artifacts)))
	f.ok(db.Update(f.t.Context(), func(tx store.Tx) error {
		return tx.Create(&store.Object{Kind: snapshot.Records.Kind.Name, Name: "staged", Finalizers: []string{"metald/snapshot"}, Spec: []byte("{}"), Status: status})
	}))
}

func serveSnapshots(h *atlastest.Host, snapshots *snapshot.Store) {
	handle := func(pattern string, f func(*http.Request) (metalv1.Snapshot, error)) {
		h.Handle(pattern, func(w http.ResponseWriter, r *http.Request) {
			s, err := f(r)
			if err != nil {
				atlastest.WriteError(w, metalv1.CodeInternal, err.Error())
				return
			}
			atlastest.WriteJSON(w, http.StatusOK, s)
		})
	}
	get := func(r *http.Request) (metalv1.Snapshot, error) { return snapshots.Get(r.Context(), "staged") }
	handle("POST /v1/vms/{id}/snapshots", get)
	handle("GET /v1/snapshots/staged", get)
	handle("POST /v1/snapshots/staged/upload", func(r *http.Request) (metalv1.Snapshot, error) {
		var u metalv1.SnapshotUpload
		_ = json.NewDecoder(r.Body).Decode(&u)
		return snapshots.Upload(r.Context(), "staged", u)
	})
	handle("DELETE /v1/snapshots/staged", func(r *http.Request) (metalv1.Snapshot, error) {
		return metalv1.Snapshot{}, snapshots.Delete(r.Context(), "staged")
	})
}
