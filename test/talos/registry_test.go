//go:build integration && soak

package talos

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/pathtest"
)

const manifestType = "application/vnd.oci.image.manifest.v1+json"

// registry is a read-only OCI registry that mirrors every other one: it ignores all but the last
// element of a repository's name.
type registry struct {
	tags      map[string]string // NAME/TAG to the manifest's digest
	documents map[string]string // manifests and configurations, by digest
	layers    map[string]string // file names, by digest
}

// serveRegistry serves each file NAME/TAG.tar in dir as an image with one layer.
func serveRegistry(t *testing.T, address, dir string) *registry {
	t.Helper()
	r := &registry{map[string]string{}, map[string]string{}, map[string]string{}}
	names, err := fs.Glob(os.DirFS(dir), "*/*.tar")
	pathtest.Must(t, err)
	for _, name := range names {
		pathtest.Must(t, r.add(strings.TrimSuffix(name, ".tar"), filepath.Join(dir, name)))
	}
	listener, err := net.Listen("tcp", address)
	pathtest.Must(t, err)
	server := &http.Server{Handler: r}
	go server.Serve(listener)
	t.Cleanup(func() { server.Close() })
	return r
}

func (r *registry) add(tag, file string) error {
	layer, err := os.Open(file)
	if err != nil {
		return err
	}
	defer layer.Close()
	hash := sha256.New()
	size, err := io.Copy(hash, layer)
	digest := fmt.Sprintf("sha256:%x", hash.Sum(nil))
	r.layers[digest] = file
	// Only the pause container is started without a command.
	config := fmt.Sprintf(`{"architecture":"amd64","os":"linux","config":{"Env":["PATH=/usr/local/bin:/usr/bin"],"Cmd":["pause"]},
		"rootfs":{"type":"layers","diff_ids":[%q]}}`, digest)
	r.tags[tag] = r.addDocument(fmt.Sprintf(`{"schemaVersion":2,"mediaType":%q,
		"config":{"mediaType":"application/vnd.oci.image.config.v1+json","digest":%q,"size":%d},
		"layers":[{"mediaType":"application/vnd.oci.image.layer.v1.tar","digest":%q,"size":%d}]}`,
		manifestType, r.addDocument(config), len(config), digest, size))
	return err
}

func (r *registry) addDocument(text string) (digest string) {
	digest = fmt.Sprintf("sha256:%x", sha256.Sum256([]byte(text)))
	r.documents[digest] = text
	return digest
}

// ServeHTTP serves /v2/REPOSITORY/manifests/REFERENCE and /v2/REPOSITORY/blobs/DIGEST.
func (r *registry) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	name, digest := path.Base(path.Dir(path.Dir(req.URL.Path))), path.Base(req.URL.Path)
	if !strings.HasPrefix(digest, "sha256:") {
		digest = cmp.Or(r.tags[name+"/"+digest], r.tags[name+"/any"])
	}
	w.Header().Set("Docker-Content-Digest", digest)
	if file, ok := r.layers[digest]; ok {
		http.ServeFile(w, req, file)
	} else if text, ok := r.documents[digest]; ok {
		w.Header().Set("Content-Type", manifestType) // Clients ignore the type of a blob.
		http.ServeContent(w, req, "", time.Time{}, strings.NewReader(text))
	} else {
		http.NotFound(w, req)
	}
}
