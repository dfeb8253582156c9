package images

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// kernel starts with a boot sector, so that it can also serve as a second disk.
var disk, kernel = qcow2(20 << 30), []byte(bootSector + "a kernel")

var bootSector = strings.Repeat("\x90", 510) + "\x55\xaa"

// qcow2 returns a disk that has only a boot sector. Its clusters are the header, the L1 table, an L2 table and the data.
func qcow2(size uint64) []byte {
	const clusterBits, l1Entries = 16, 64
	b := make([]byte, 3<<clusterBits)
	copy(b, "QFI\xfb\x00\x00\x00\x02")
	binary.BigEndian.PutUint32(b[20:], clusterBits)
	binary.BigEndian.PutUint64(b[24:], size)
	binary.BigEndian.PutUint32(b[36:], l1Entries)
	binary.BigEndian.PutUint64(b[40:], 1<<clusterBits)
	binary.BigEndian.PutUint64(b[48:], 1<<clusterBits)
	binary.BigEndian.PutUint64(b[1<<clusterBits:], 2<<clusterBits)
	binary.BigEndian.PutUint64(b[2<<clusterBits:], 3<<clusterBits)
	return append(b, bootSector...)
}

func fromURL(url, sha256 string) atlasv1.ImageSpec {
	return atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{URL: url, SHA256: sha256}}
}

func TestDownloadRetriesUntilItSucceeds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		var requests atomic.Int32
		var healthy atomic.Bool
		url := f.mirror(func(w http.ResponseWriter, r *http.Request) {
			switch n := requests.Add(1); {
			case n == 1:
				w.Header().Set("Content-Length", "200")
				_, _ = w.Write(make([]byte, 100))
				_ = http.NewResponseController(w).Flush()
				<-r.Context().Done()
			case !healthy.Load():
				w.WriteHeader(http.StatusBadGateway)
			default:
				_, _ = w.Write(disk)
			}
		})
		f.ok(f.createImage("a", fromURL(url+"/disk?token=secret", strings.ToUpper(digest(disk)))))
		await(f, atlas.Images, "a", reasonDownloading, "50%")
		pass(stallTimeout - progressInterval - time.Second/2)
		await(f, atlas.Images, "a", reasonRetrying, "/disk?REDACTED: no data for 1m")
		pass(time.Minute)
		await(f, atlas.Images, "a", reasonRetrying, "502")
		if n := requests.Load(); n > 8 {
			t.Errorf("the server sent %d requests in a minute", n)
		}
		healthy.Store(true)
		pass(5 * time.Minute)
		if s := await(f, atlas.Images, "a", reasonStored, "").Status; s.Content.DiskMiB != 20<<10 || s.Progress != nil {
			t.Errorf("status = %+v", s)
		}
		f.expectBlobs(disk)
		f.expectRest()

		f.loseBlob(disk)
		f.stop()
		f.start()
		f.expectBlobs(disk)
	})
}

func TestPermanentFailuresStallUntilTheFileIsUploaded(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		var requests atomic.Int32
		url := f.mirror(func(w http.ResponseWriter, r *http.Request) {
			switch requests.Add(1); r.URL.Path {
			case "/other":
				_, _ = w.Write(kernel)
			case "/redirect":
				http.Redirect(w, r, "http://169.254.169.254/latest", http.StatusFound)
			case "/huge":
				w.Header().Set("Content-Length", "100000000000")
			case "/missing":
				http.NotFound(w, r)
			}
		})
		cases := map[string]string{"other": "must be " + digest(disk), "redirect": "link-local", "huge": "larger than", "missing": "404", "empty": "is empty"}
		for name, want := range cases {
			f.ok(f.createImage(name, fromURL(url+"/"+name, digest(disk))))
			if !isStalled(await(f, atlas.Images, name, reasonFailed, want).Status.Readiness) {
				t.Errorf("%s is not stalled", name)
			}
		}
		f.expectBlobs()
		f.expectRest()
		if n := int(requests.Load()); n != len(cases) {
			t.Errorf("the server sent %d requests for %d images", n, len(cases))
		}
		f.ok(f.upload("missing", "rootfs", disk))
		if isStalled(await(f, atlas.Images, "missing", reasonStored, "").Status.Readiness) {
			t.Error("the image is still stalled")
		}
	})
}

func TestDeletionCancelsDownload(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		url := f.mirror(func(w http.ResponseWriter, r *http.Request) {
			for r.Context().Err() == nil {
				_, _ = w.Write(make([]byte, 8192))
				<-time.After(time.Second)
			}
		})
		f.ok(f.createImage("a", fromURL(url, "")))
		await(f, atlas.Images, "a", reasonDownloading, "")
		f.ok(f.deleteImage("a"))
		f.ok(f.createImage("a", atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}}))
		f.expectBlobs()
		f.expectRest()
		await(f, atlas.Images, "a", reasonAwaitingUpload, "")
	})
}

// slowReader returns n blocks of 1 MiB, one every few seconds.
type slowReader struct{ n, left int }

func (r *slowReader) Read(p []byte) (int, error) {
	if r.left == 0 {
		if r.n == 0 {
			return 0, io.EOF
		}
		<-time.After(10 * time.Second)
		r.n, r.left = r.n-1, 1<<20
	}
	n := min(len(p), r.left)
	clear(p[:n])
	r.left -= n
	return n, nil
}

func TestUploadOutlastsTheLimitsOfOtherRequests(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		f.ok(f.createImage("a", atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}}))
		f.ok(f.api.UploadImageFile(t.Context(), "a", "rootfs", io.MultiReader(strings.NewReader(bootSector), &slowReader{n: 15}), -1))
		if got := await(f, atlas.Images, "a", reasonStored, "").Status.Content.DiskMiB; got != 16 {
			t.Errorf("diskMiB = %d", got)
		}
	})
}

func TestUpload(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		f.ok(f.createImage("a", atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}, Kernel: &atlasv1.ImageSource{SHA256: digest(kernel)}}))
		await(f, atlas.Images, "a", reasonAwaitingUpload, "kernel and rootfs")
		broken := io.MultiReader(bytes.NewReader(make([]byte, 64<<10)), iotest.ErrReader(errors.New("unplugged")))
		f.fails(f.api.UploadImageFile(t.Context(), "a", "rootfs", broken, 1<<20), "unplugged")
		stalled, w := io.Pipe()
		time.AfterFunc(2*stallTimeout, func() { _ = w.Close() })
		f.fails(f.api.UploadImageFile(t.Context(), "a", "rootfs", stalled, 1<<20), "no data for 1m")
		f.fails(f.upload("a", "kernel", disk), "must be "+digest(kernel))
		f.fails(f.upload("a", "initrd", disk), `has no file "initrd"`)
		f.fails(f.upload("b", "rootfs", disk), `image "b" not found`)
		f.expectBlobs()

		f.ok(errors.Join(f.upload("a", "rootfs", disk), f.upload("a", "rootfs", disk)))
		f.fails(f.upload("a", "rootfs", kernel), "already has a different rootfs")
		await(f, atlas.Images, "a", reasonAwaitingUpload, "files/kernel")
		f.ok(f.upload("a", "kernel", kernel))
		await(f, atlas.Images, "a", reasonStored, "")

		f.uploadImage("b", disk)
		f.expectBlobs(disk, kernel)
		f.ok(f.deleteImage("a"))
		f.expectRest()
		f.expectBlobs(disk)
		f.AddVM("web", "", func(vm *atlas.VM) { vm.Spec.Image = "b" })
		f.fails(f.deleteImage("b"), `used by virtual machine "web"`)
	})
}

func TestCollectorAfterCrashAndRestore(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		f.uploadImage("deleted", kernel)
		f.stop()
		f.ok(f.deleteImage("deleted"))
		f.ok(f.blobs.write(t.Context(), "x", incomingKey("x"), func() error {
			return f.cfg.Blobs.Put(t.Context(), incomingKey("x"), bytes.NewReader(disk))
		}))
		// This one was written after the backup from which the server was restored.
		f.ok(f.cfg.Blobs.Put(t.Context(), fileKey(digest(disk)), bytes.NewReader(disk)))
		f.start()
		f.expectRest()
		f.expectBlobs(disk)
		f.View(func(r store.Reader) error {
			if entries := must(r.Blobs(ledger)); len(entries) > 0 {
				t.Errorf("the ledger still has %v", entries)
			}
			return nil
		})
	})
}

func TestCollectorSparesFileThatIsNotReferencedYet(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		id := digest(disk)
		f.ok(f.blobs.write(t.Context(), id, fileKey(id), func() error {
			f.ok(f.cfg.Blobs.Put(t.Context(), fileKey(id), bytes.NewReader(disk)))
			f.wake(collectorController, allBlobs)
			pass(time.Minute)
			f.expectBlobs(disk)
			return nil
		}))
		f.expectBlobs()
	})
}

func TestSignedURLs(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		f.uploadImage("a", kernel)
		f.uploadImage("b", disk)
		url := f.ImageSpec(await(f, atlas.Images, "a", reasonStored, "").Status.Content, f.host()).RootFS.URL
		expect := func(url string, want int) {
			t.Helper()
			f.raw().Do(http.MethodGet, url, nil).Want(want)
		}
		blank := f.ImageSpec(Blank(atlasv1.Boot{}), f.host()).RootFS
		if got := digest(f.raw().Do(http.MethodGet, blank.URL, nil).Want(http.StatusOK).Body); got != blank.SHA256 {
			t.Errorf("the blank disk has the digest %s, want %s", got, blank.SHA256)
		}
		partial := f.raw().Do(http.MethodGet, url, nil, "Range", "bytes=514-").Want(http.StatusPartialContent)
		if string(partial.Body) != "kernel" {
			t.Errorf("the range is %q", partial.Body)
		}
		f.AddHost("h2", atlastest.Capacity(1024))
		expect(strings.Replace(url, "host=h1", "host=h2", 1), http.StatusForbidden)
		expect(strings.Replace(url, digest(kernel), digest(disk), 1), http.StatusForbidden)

		f.loseBlob(kernel)
		expect(url, http.StatusNotFound)
		await(f, atlas.Images, "a", reasonBlobMissing, digest(kernel))
		f.ok(f.upload("a", "rootfs", kernel))
		await(f, atlas.Images, "a", reasonStored, "")
		expect(url, http.StatusOK)

		atlastest.Edit(f.Region, atlas.Hosts, "h1", func(h *atlas.Host) { h.Status.Certificate.Fingerprint = "another key" })
		expect(url, http.StatusForbidden)
		url = f.ImageSpec(await(f, atlas.Images, "a", reasonStored, "").Status.Content, f.host()).RootFS.URL
		expect(url, http.StatusOK)
		f.Update(func(tx store.Tx) error { _, err := tx.Delete(atlas.Hosts.Kind.Name, "h1", 0); return err })
		expect(url, http.StatusForbidden)
	})
}

func TestImageValidation(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		file := &atlasv1.ImageSource{}
		for want, spec := range map[string]atlasv1.ImageSpec{
			"spec.rootfs":        {},
			"spec.snapshot":      {Snapshot: "none"},
			"excludes all other": {Snapshot: "none", RootFS: file},
			"spec.rootfs.sha256": fromURL("", "abc"),
			"http or https":      fromURL("file:///etc/passwd", ""),
			"link-local":         fromURL("http://[::ffff:169.254.169.254]/", ""),
			"spec.initrd":        {RootFS: file, Initrd: file},
			"spec.cmdline":       {RootFS: file, Boot: atlasv1.Boot{Cmdline: "quiet"}},
			"spec.firmware":      {RootFS: file, Kernel: file, Boot: atlasv1.Boot{Firmware: "uefi"}},
		} {
			f.fails(f.createImage("a", spec), want)
		}
		f.stop()
		f.ok(f.createImage("a", fromURL("https://user:secret@example.com/disk?secret#secret", "")))
		img := must(ImageDefinition().Read(t.Context(), f.Store, resource.Ref{Name: "a"}))
		if got := img.Spec.RootFS.URL; got != "https://REDACTED@example.com/disk?REDACTED" {
			t.Errorf("the redacted URL is %s", got)
		}
		_, err := ImageDefinition().Update(t.Context(), f.Store, resource.Request{Name: "a"}, &img)
		f.fails(err, "cannot be changed")
	})
}
