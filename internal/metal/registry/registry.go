// Package registry serves the image of the CSI node plugin to guests, as a read-only OCI registry.
//
// It is part of the metadata service, so a machine needs neither a route to the server nor a certificate
// to pull from it. The image is made from the binary that is installed next to metald.
package registry

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"time"
)

const manifestType = "application/vnd.oci.image.manifest.v1+json"

// Registry serves one image under every tag. Its repository has the name of the binary.
type Registry struct {
	// Binary is the path of a static executable. It is read at the first request, and then kept in memory.
	Binary string
	Logger *slog.Logger

	logOnce sync.Once // A guest must not be able to flood the log.
	mu      sync.Mutex
	image   *image
}

type image struct {
	manifest string
	blobs    map[string][]byte // by digest
}

// ServeHTTP serves the paths under /v2/.
func (r *Registry) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	if req.URL.Path == "/v2/" {
		return
	}
	name := filepath.Base(r.Binary)
	kind, reference, _ := strings.Cut(strings.TrimPrefix(req.URL.Path, "/v2/"+name+"/"), "/")
	if kind != "manifests" && kind != "blobs" {
		http.NotFound(w, req)
		return
	}
	img, err := r.load()
	if err != nil {
		r.logOnce.Do(func() {
			r.Logger.ErrorContext(req.Context(), "cannot serve the image of the CSI node plugin", "error", err)
		})
		http.Error(w, name+" is not installed next to metald on this VM's host", http.StatusServiceUnavailable)
		return
	}
	if kind == "manifests" && !strings.Contains(reference, ":") {
		reference = img.manifest
	}
	blob, ok := img.blobs[reference]
	if !ok {
		http.NotFound(w, req)
		return
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	if reference == img.manifest {
		w.Header().Set("Content-Type", manifestType)
	}
	w.Header().Set("Docker-Content-Digest", reference)
	http.ServeContent(w, req, "", time.Time{}, bytes.NewReader(blob))
}

func (r *Registry) load() (*image, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.image != nil {
		return r.image, nil
	}
	layer, err := packLayer(r.Binary)
	if err != nil {
		return nil, err
	}
	img := &image{blobs: map[string][]byte{}}
	layerDigest := img.add(layer)
	config := fmt.Appendf(nil, `{"architecture":%q,"os":"linux","config":{"Entrypoint":[%q],"Env":["PATH=/usr/bin:/usr/sbin"]},`+
		`"rootfs":{"type":"layers","diff_ids":[%q]}}`, runtime.GOARCH, "/"+filepath.Base(r.Binary), layerDigest)
	img.manifest = img.add(fmt.Appendf(nil, `{"schemaVersion":2,"mediaType":%q,`+
		`"config":{"mediaType":"application/vnd.oci.image.config.v1+json","digest":%q,"size":%d},`+
		`"layers":[{"mediaType":"application/vnd.oci.image.layer.v1.tar","digest":%q,"size":%d}]}`,
		manifestType, img.add(config), len(config), layerDigest, len(layer)))
	r.image = img
	return img, nil
}

func (i *image) add(blob []byte) (digest string) {
	digest = fmt.Sprintf("sha256:%x", sha256.Sum256(blob))
	i.blobs[digest] = blob
	return digest
}

// packLayer returns an archive that depends only on the binary's name and content, so that a pull can
// continue on another host.
func packLayer(binary string) ([]byte, error) {
	content, err := os.ReadFile(binary)
	if err != nil {
		return nil, fmt.Errorf("read the binary: %w", err)
	}
	const overhead = 2048 // of the header, the padding and the trailer
	layer := bytes.NewBuffer(make([]byte, 0, len(content)+overhead))
	archive := tar.NewWriter(layer)
	if err := archive.WriteHeader(&tar.Header{Name: filepath.Base(binary), Mode: 0o755, Size: int64(len(content))}); err != nil {
		return nil, fmt.Errorf("write the layer's header: %w", err)
	}
	if _, err := archive.Write(content); err != nil {
		return nil, fmt.Errorf("write the layer: %w", err)
	}
	if err := archive.Close(); err != nil {
		return nil, fmt.Errorf("finish the layer: %w", err)
	}
	return layer.Bytes(), nil
}
