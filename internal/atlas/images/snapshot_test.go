package images

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

var (
	saved       = qcow2(30 << 30)
	savedStored = zstdOf(saved)
)

// copies simulates the snapshots of a host. Each read does one step of the work.
type copies struct {
	f *fixture

	mu      sync.Mutex
	created int
	all     map[string]*metalv1.Snapshot
	uploads map[string]metalv1.ArtifactUpload
	// stored is what the host uploads, and hold keeps it from sending more than the first part.
	stored []byte
	hold   bool
	// padding is added to the size that the host declares.
	padding int64
}

// withVM runs test with the VM web on h1. Its image has a kernel.
func withVM(t *testing.T, test func(*testing.T, *fixture, *copies)) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		f.partSize = 16
		f.ok(f.createImage("debian", atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}, Kernel: &atlasv1.ImageSource{}, Boot: atlasv1.Boot{Cmdline: "quiet"}}))
		f.ok(f.upload("debian", "rootfs", disk))
		f.ok(f.upload("debian", "kernel", kernel))
		f.AddVM("web", "h1")
		c := &copies{f: f, all: map[string]*metalv1.Snapshot{}, uploads: map[string]metalv1.ArtifactUpload{}, stored: savedStored}
		c.route(f.Host("h1"))
		test(t, f, c)
	})
}

func (c *copies) with(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

func (c *copies) count() (n int) {
	c.with(func() { n = len(c.all) })
	return n
}

func (c *copies) route(h *atlastest.Host) {
	h.Handle("POST /v1/vms/{id}/snapshots", func(w http.ResponseWriter, _ *http.Request) {
		c.with(func() {
			c.created++
			s := &metalv1.Snapshot{ID: fmt.Sprint(c.created), Status: metalv1.SnapshotStaged, Artifacts: []metalv1.Artifact{{Name: "rootfs"}}}
			c.all[s.ID] = s
			atlastest.WriteJSON(w, http.StatusCreated, s)
		})
	})
	handle := func(pattern string, f func(*http.Request, *metalv1.Snapshot) (code string)) {
		h.Handle(pattern, func(w http.ResponseWriter, r *http.Request) {
			var s *metalv1.Snapshot
			c.with(func() { s = c.all[r.PathValue("id")] })
			code := metalv1.CodeNotFound
			if s != nil {
				code = f(r, s)
			}
			if code != "" {
				atlastest.WriteError(w, code, code)
				return
			}
			atlastest.WriteJSON(w, http.StatusOK, s)
		})
	}
	handle("GET /v1/snapshots/{id}", func(_ *http.Request, s *metalv1.Snapshot) string { c.step(s); return "" })
	handle("POST /v1/snapshots/{id}/upload", func(r *http.Request, s *metalv1.Snapshot) string {
		var u metalv1.SnapshotUpload
		_ = json.NewDecoder(r.Body).Decode(&u)
		c.with(func() { c.uploads[s.ID], s.Status, s.Error = u.Artifacts[0], metalv1.SnapshotUploading, nil })
		return ""
	})
	handle("DELETE /v1/snapshots/{id}", func(_ *http.Request, s *metalv1.Snapshot) string {
		if c.step(s); s.Status == metalv1.SnapshotUploading {
			return metalv1.CodeConflict
		}
		c.with(func() { delete(c.all, s.ID) })
		return ""
	})
}

func (c *copies) step(s *metalv1.Snapshot) {
	var (
		u      metalv1.ArtifactUpload
		stored []byte
		hold   bool
	)
	c.with(func() { u, stored, hold = c.uploads[s.ID], c.stored, c.hold })
	a := &s.Artifacts[0]
	a.SHA256, a.SizeBytes, a.StoredSizeBytes = digest(saved), int64(len(saved)), int64(len(stored))
	c.with(func() { a.StoredSizeBytes += c.padding })
	if s.Status != metalv1.SnapshotUploading || hold && len(a.Parts) > 0 {
		return
	}
	part := slices.Collect(slices.Chunk(stored, int(u.PartSizeBytes)))[len(a.Parts)]
	resp, err := c.f.putPart(u.Parts[len(a.Parts)].URL, part)
	if err == nil && resp.Status != http.StatusOK {
		err = errors.New(string(resp.Body))
	}
	if err != nil {
		s.Status, s.Error = metalv1.SnapshotFailed, &metalv1.Fault{Message: err.Error()}
		return
	}
	a.Parts = append(a.Parts, metalv1.ArtifactPart{SizeBytes: int64(len(part))})
	if len(a.Parts) == len(u.Parts) {
		s.Status = metalv1.SnapshotCompleted
	}
}

func (f *fixture) createSnapshot(name, vm string) (string, error) {
	in := &atlasv1.VMSnapshot{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.VMSnapshotSpec{VirtualMachine: vm}}
	result, err := SnapshotDefinition().Create(f.t.Context(), f.Store, resource.Request{}, in)
	if err != nil {
		return "", err
	}
	return result.Stored.Name, nil
}

func (f *fixture) deleteSnapshot(name string) error {
	_, err := SnapshotDefinition().Delete(f.t.Context(), f.Store, resource.Request{Ref: resource.Ref{Name: name}})
	return err
}

func (f *fixture) deleteVM(name string) {
	atlastest.Edit(f.Region, atlas.VMs, name, func(vm *atlas.VM) { vm.Finalizers = nil })
	f.Update(func(tx store.Tx) error { _, err := tx.Delete(atlas.VMs.Kind.Name, name, 0); return err })
}

func TestSnapshotOutlivesItsVMAndBecomesAnImage(t *testing.T) {
	withVM(t, func(t *testing.T, f *fixture, c *copies) {
		_, err := f.createSnapshot("", "No Such")
		f.fails(err, "spec.virtualMachine")
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Status.Migration = "m" })
		name := must(f.createSnapshot("", "web"))
		await(f, atlas.Snapshots, name, reasonRetrying, `waiting for migration "m"`)
		f.ok(f.createImage("golden", atlasv1.ImageSpec{Snapshot: name}))
		f.fails(f.deleteSnapshot(name), `used by image "golden"`)
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Status.Migration = "" })

		await(f, atlas.Images, "golden", reasonStored, "")
		f.expectRest()
		f.deleteVM("web")
		f.ok(f.deleteImage("debian"))
		f.expectBlobs(savedStored, kernel)
		f.View(func(r store.Reader) error {
			s := must(Resolve(r, &atlasv1.VirtualMachineSpec{Snapshot: name}))
			spec := f.ImageSpec(s.Content, &atlas.Host{})
			if !s.Ready || s.Resources.DiskMiB != 30<<10 || s.Resources.MemoryMiB != 1024 || spec.Boot != metalv1.BootKernel || spec.Cmdline != "quiet" {
				t.Errorf("source = %+v, spec = %+v", s, spec)
			}
			return nil
		})
		if c.count() != 0 {
			t.Error("the host still has its copy")
		}
		f.ok(f.deleteSnapshot(name))
		f.expectRest()
		f.expectBlobs(savedStored, kernel)
		f.ok(f.deleteImage("golden"))
		f.expectBlobs()
	})
}

func TestSnapshotSurvivesLostResponsesAndRestarts(t *testing.T) {
	withVM(t, func(t *testing.T, f *fixture, c *copies) {
		var lost sync.Map
		f.Host("h1").Intercept(func(r *http.Request) atlastest.Fault {
			if _, again := lost.LoadOrStore(r.Method+r.URL.Path, true); !again {
				return atlastest.LoseResponse
			}
			return atlastest.NoFault
		})
		must(f.createSnapshot("s", "web"))
		for range 30 {
			pass(700 * time.Millisecond)
			f.stop()
			f.start()
		}
		if s := await(f, atlas.Snapshots, "s", reasonStored, ""); s.Status.ID != "" || c.count() != 1 {
			t.Errorf("ID = %q, and the host has %d copies; want only the one whose ID was lost", s.Status.ID, c.count())
		}
		f.expectBlobs(disk, kernel, savedStored)

		f.loseBlob(savedStored)
		f.stop()
		f.start()
		await(f, atlas.Snapshots, "s", reasonBlobMissing, digest(savedStored))
	})
}

func TestLostBlobIsNoticedWithoutARestart(t *testing.T) {
	withVM(t, func(_ *testing.T, f *fixture, _ *copies) {
		must(f.createSnapshot("s", "web"))
		await(f, atlas.Snapshots, "s", reasonStored, "")
		pass(time.Minute)
		f.loseBlob(savedStored)
		pass(2 * resyncInterval)
		await(f, atlas.Snapshots, "s", reasonBlobMissing, digest(savedStored))
	})
}

func TestPartsCannotExceedTheDeclaredSize(t *testing.T) {
	withVM(t, func(t *testing.T, f *fixture, c *copies) {
		c.with(func() { c.hold = true })
		must(f.createSnapshot("s", "web"))
		pass(10 * time.Second)
		var parts []metalv1.PartTarget
		c.with(func() { parts = c.uploads["1"].Parts })
		for i, part := range slices.Collect(slices.Chunk(savedStored, int(f.partSize))) {
			long := make([]byte, len(part)+1)
			must(f.putPart(parts[i].URL, long)).Want(http.StatusBadRequest)
			chunked := io.MultiReader(bytes.NewReader(long)) // hides the length
			if must(f.putPart(parts[i].URL, chunked)).Status == http.StatusOK {
				t.Errorf("part %d was accepted with an extra byte and no Content-Length", i+1)
			}
		}
		c.with(func() { c.hold = false })
		pass(time.Minute)
		await(f, atlas.Snapshots, "s", reasonStored, "")
	})
}

func TestBlobStoreErrorIsReported(t *testing.T) {
	withVM(t, func(t *testing.T, f *fixture, _ *copies) {
		incoming := filepath.Join(f.dir, "images", "incoming")
		f.ok(errors.Join(os.RemoveAll(incoming), os.WriteFile(incoming, nil, 0o600)))
		f.ok(f.createImage("large", atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}}))
		f.fails(f.upload("large", "rootfs", make([]byte, 4<<20)), "not a directory")
		must(f.createSnapshot("s", "web"))
		await(f, atlas.Snapshots, "s", reasonRetrying, "write to the blob store")
		f.ok(os.Remove(incoming))
		await(f, atlas.Snapshots, "s", reasonStored, "")
	})
}

func TestSnapshotFailures(t *testing.T) {
	uploading := func(f *fixture, c *copies) {
		c.with(func() { c.hold = true })
		must(f.createSnapshot("s", "web"))
		pass(10 * time.Second)
		await(f, atlas.Snapshots, "s", reasonUploading, "")
	}
	for want, cause := range map[string]func(*fixture, *copies){
		"was deleted": func(f *fixture, _ *copies) {
			f.stop()
			must(f.createSnapshot("s", "web"))
			f.deleteVM("web")
			f.AddVM("web", "h1")
			f.start()
		},
		"connection refused": func(f *fixture, _ *copies) {
			f.Host("h1").SetDown(true)
			must(f.createSnapshot("s", "web"))
			pass(takeDeadline - time.Minute)
			await(f, atlas.Snapshots, "s", reasonRetrying, "trying until")
			pass(2 * time.Minute)
		},
		"does not match": func(f *fixture, c *copies) {
			c.with(func() { c.stored = zstdOf(disk) })
			must(f.createSnapshot("s", "web"))
		},
		"too many for a disk": func(f *fixture, c *copies) {
			c.with(func() { c.padding = 1 << 40 })
			must(f.createSnapshot("s", "web"))
		},
		"no longer has its copy": func(f *fixture, c *copies) {
			uploading(f, c)
			c.with(func() { clear(c.all) })
		},
		"was removed": func(f *fixture, c *copies) {
			uploading(f, c)
			f.Update(func(tx store.Tx) error { _, err := tx.Delete(atlas.Hosts.Kind.Name, "h1", 0); return err })
			pass(time.Minute)
			c.with(func() { clear(c.all) })
		},
	} {
		t.Run(want, func(t *testing.T) {
			withVM(t, func(t *testing.T, f *fixture, c *copies) {
				cause(f, c)
				await(f, atlas.Snapshots, "s", reasonFailed, want)
				f.expectRest()
				f.expectBlobs(disk, kernel)
				if c.count() != 0 {
					t.Error("the host still has its copy")
				}
			})
		})
	}
	for _, down := range []bool{false, true} {
		t.Run(fmt.Sprint("deleted during the upload, host down: ", down), func(t *testing.T) {
			withVM(t, func(t *testing.T, f *fixture, c *copies) {
				uploading(f, c)
				f.Host("h1").SetDown(down)
				f.ok(f.deleteSnapshot("s"))
				pass(5 * time.Second)
				c.with(func() { c.hold = false })
				pass(2 * time.Minute)
				if s := atlastest.Get(f.Region, atlas.Snapshots, "s"); s != nil || !down && c.count() != 0 {
					t.Errorf("snapshot = %+v, and the host has %d copies", s, c.count())
				}
				f.expectBlobs(disk, kernel)
			})
		})
	}
}

func TestSchedule(t *testing.T) {
	withVM(t, func(t *testing.T, f *fixture, _ *copies) {
		expect := func(want string) {
			t.Helper()
			var got []string
			for _, s := range atlastest.List(f.Region, atlas.Snapshots) {
				got = append(got, strings.TrimPrefix(s.Name, "web-20000101-")[:2]+":"+atlas.ReadyCondition(s.Status.Readiness).Reason)
			}
			if strings.Join(got, " ") != want {
				t.Fatalf("the snapshots by hour are %v, want %s", got, want)
			}
		}
		must(f.createSnapshot("", "web"))
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Spec.Snapshots = &atlasv1.SnapshotSchedule{Interval: "2h", Keep: 2} })
		pass(2*time.Hour + 10*time.Minute)
		expect("00:Stored 02:Stored")
		f.AddVM("clone", "", func(vm *atlas.VM) {
			vm.Spec.Image, vm.Spec.Snapshot = "", "web-20000101-020000"
		})
		pass(6 * time.Hour)
		expect("00:Stored 02:Stored 06:Stored 08:Stored")
		f.expectRest()

		f.Host("h1").SetDown(true)
		pass(5 * time.Hour)
		expect("00:Stored 02:Stored 06:Stored 08:Stored 13:Retrying")
		f.deleteVM("clone")
		f.Host("h1").SetDown(false)
		pass(10 * time.Minute)
		expect("00:Stored 08:Stored 13:Stored")

		// Another VM with the name leaves the snapshots of the first alone.
		f.deleteVM("web")
		f.AddVM("web", "h1", func(vm *atlas.VM) { vm.Spec.Snapshots = &atlasv1.SnapshotSchedule{Interval: "2h", Keep: 1} })
		pass(4*time.Hour + 5*time.Minute)
		expect("00:Stored 08:Stored 13:Stored 17:Stored")

		// A protected snapshot is kept, and does not count.
		last := atlastest.List(f.Region, atlas.Snapshots)[3]
		atlastest.Edit(f.Region, atlas.Snapshots, last.Name, func(s *atlas.Snapshot) {
			s.Annotations = map[string]string{meta.AnnotationProtected: "true"}
		})
		pass(4 * time.Hour)
		expect("00:Stored 08:Stored 13:Stored 17:Stored 21:Stored")
	})
}

func TestOutdatedScheduleDoesNotPrune(t *testing.T) {
	withVM(t, func(t *testing.T, f *fixture, _ *copies) {
		f.stop()
		var held atomic.Bool
		held.Store(true)
		f.cfg.Hold = func(*atlas.VM) string { return map[bool]string{true: "the VM differs"}[held.Load()] }
		f.start()
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Spec.Snapshots = &atlasv1.SnapshotSchedule{Interval: "10m", Keep: 1} })
		pass(33 * time.Minute)
		if n := len(atlastest.List(f.Region, atlas.Snapshots)); n != 3 {
			t.Errorf("%d snapshots while the VM is held, want 3", n)
		}
		held.Store(false)
		pass(2 * recheckInterval)
		if n := len(atlastest.List(f.Region, atlas.Snapshots)); n != 1 {
			t.Errorf("%d snapshots afterward, want 1", n)
		}
	})
}

func TestSnapshotOfAnAdoptedVMWithoutItsImage(t *testing.T) {
	withVM(t, func(t *testing.T, f *fixture, _ *copies) {
		boot := func(name string, kernel []byte) {
			vm := f.AddVM(name, "h1", func(vm *atlas.VM) { vm.Spec.Image, vm.Status.AdoptedAt = "gone", time.Now() })
			spec := f.Host("h1").Spec(vm.Status.ID)
			spec.Image.Kernel, spec.Image.Cmdline = &metalv1.ImageSource{SHA256: digest(kernel)}, "own"
			f.Host("h1").Seed(vm.Status.ID, spec)
			must(f.createSnapshot(name, name))
		}
		boot("known", kernel)
		content := await(f, atlas.Snapshots, "known", reasonStored, "").Status.Content
		if content.Cmdline != "own" || content.Files[atlasv1.FileKernel].SHA256 != digest(kernel) {
			t.Errorf("the snapshot has %+v", content)
		}
		boot("other", []byte("another kernel"))
		await(f, atlas.Snapshots, "other", reasonFailed, "create the VM's image again")
	})
}
