package images

import (
	"crypto/sha512"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	debianSums = "/debian/trixie/latest/SHA512SUMS"
	debianDisk = "/debian/trixie/latest/debian-13-genericcloud-amd64.qcow2"
)

// site maps a path to its content, an HTTP status, or a function that returns the content.
type site struct{ sync.Map }

func (f *fixture) site() *site {
	s := &site{}
	f.stop()
	defer f.start()
	f.cfg.Mirror = publishers.Mirror(f.mirror(func(w http.ResponseWriter, r *http.Request) {
		value, _ := s.Load(r.URL.Path)
		switch v := value.(type) {
		case []byte:
			w.Write(v)
		case func() []byte:
			w.Write(v())
		case int:
			w.WriteHeader(v)
		default:
			http.NotFound(w, r)
		}
	}) + "/")
	return s
}

func (s *site) publishDebian(data []byte) {
	const list = "%x  debian-13-genericcloud-amd64.json\n%x  debian-13-genericcloud-amd64.qcow2\n"
	s.Store(debianSums, fmt.Appendf(nil, list, sha512.Sum512(nil), sha512.Sum512(data)))
	s.Store(debianDisk, data)
}

func (f *fixture) ensure(name string) { f.Update(func(tx store.Tx) error { return Ensure(tx, name) }) }

func TestCatalogFollowsPublishersLayouts(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		s := f.site()
		schematic := strings.Repeat("ab", 32)
		s.publishDebian(disk)
		s.Store("/ubuntu/releases/noble/release/SHA256SUMS", []byte(digest(disk)+" *ubuntu-24.04-server-cloudimg-amd64.img\n"))
		s.Store("/ubuntu/releases/noble/release/ubuntu-24.04-server-cloudimg-amd64.img", disk)
		s.Store("/talos/image/"+publishers.PlainSchematic+"/v1.11.5/nocloud-amd64.raw.xz", disk)
		s.Store("/talos/image/"+schematic+"/v1.13.0-rc.1/nocloud-amd64.raw.xz", disk)
		f.uploadImage("ubuntu-22.04", kernel) // takes precedence
		for _, name := range []string{"debian-13", "ubuntu-24.04", "ubuntu-22.04", "talos-1.11.5", "talos-1.13.0-rc.1-" + schematic} {
			f.ensure(name)
			await(f, atlas.Images, name, reasonStored, "")
		}
		f.expectBlobs(disk, kernel)

		atlastest.Edit(f.Region, atlas.Hosts, "h1", func(h *atlas.Host) { h.Status.Registration.Architecture = "arm64" })
		f.ensure("talos-1.12.0")
		await(f, atlas.Images, "talos-1.12.0", reasonFailed, "nocloud-arm64.raw.xz")
		f.fails(f.createImage("a", atlasv1.ImageSpec{Catalog: "debian13"}), "debian-13, debian-12")
		f.fails(f.createImage("a", atlasv1.ImageSpec{Catalog: "debian-13", RootFS: &atlasv1.ImageSource{}}), "excludes")
		if list := must(f.api.ImageCatalog(t.Context())); list[0].Name != "debian-13" {
			t.Errorf("the catalog is %v", list)
		}
	})
}

func TestCatalogImageKeepsItsBuild(t *testing.T) {
	inVirtualTime(t, func(_ *testing.T, f *fixture) {
		s := f.site()
		s.publishDebian([]byte("replaced after its digest was read"))
		s.Store(debianDisk, func() []byte {
			s.publishDebian(disk)
			return disk
		})
		f.ensure("debian-13")
		await(f, atlas.Images, "debian-13", reasonStored, "")

		newer := qcow2(3 << 30)
		s.publishDebian(newer)
		f.ensure("debian-13")
		f.ok(f.createImage("newer", atlasv1.ImageSpec{Catalog: "debian-13"}))
		f.expectRest()
		f.expectBlobs(disk, newer)

		f.loseBlob(disk)
		pass(2 * resyncInterval)
		await(f, atlas.Images, "debian-13", reasonFailed, "a newer build cannot replace it")
	})
}

func TestFailedCatalogDownloadCanBeRetried(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		s := f.site()
		for _, test := range []struct {
			path    string
			value   any
			message string
			retry   func()
		}{
			{debianDisk, kernel, "checksum mismatch", func() { f.ok(f.api.RetryImage(t.Context(), "debian-13")) }},
			{debianDisk, 404, "qcow2: server returned 404 Not Found; check the server's --image-mirror", func() { f.ensure("debian-13") }},
			{debianSums, 503, "SHA512SUMS: server returned 503", func() { pass(outageDelay) }},
			{debianSums, []byte("<html>"), "no SHA-512 digest", func() {
				f.nextPull.Clear() // as in a new process
				f.wake(imageController, "debian-13")
			}},
		} {
			s.publishDebian(disk)
			s.Store(test.path, test.value)
			f.ensure("debian-13")
			await(f, atlas.Images, "debian-13", reasonFailed, test.message)
			s.publishDebian(disk)
			pass(time.Minute)
			f.expectBlobs()
			test.retry()
			await(f, atlas.Images, "debian-13", reasonStored, "")
			f.ok(f.deleteImage("debian-13"))
		}
	})
}
