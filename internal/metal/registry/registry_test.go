package registry

import (
	"archive/tar"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestPull(t *testing.T) {
	r := &Registry{Logger: slog.New(slog.DiscardHandler), Binary: filepath.Join(t.TempDir(), "plugin")}
	get := func(path string, want int) io.Reader {
		t.Helper()
		w := httptest.NewRecorder()
		r.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
		intact := w.Header().Get("Docker-Content-Digest") == fmt.Sprintf("sha256:%x", sha256.Sum256(w.Body.Bytes()))
		if w.Code != want || intact != (want == http.StatusOK) {
			t.Fatalf("%s: %d %v", path, w.Code, w.Header())
		}
		return w.Body
	}
	get("/v2/plugin/manifests/latest", http.StatusServiceUnavailable)
	pathtest.Must(t, os.WriteFile(r.Binary, []byte("code"), 0o600))
	get("/v2/metald/manifests/latest", http.StatusNotFound)
	get("/v2/plugin/manifests/sha256:0", http.StatusNotFound)

	var manifest struct{ Layers []struct{ Digest string } }
	pathtest.Must(t, json.NewDecoder(get("/v2/plugin/manifests/latest", http.StatusOK)).Decode(&manifest))
	layer := tar.NewReader(get("/v2/plugin/blobs/"+manifest.Layers[0].Digest, http.StatusOK))
	header, err := layer.Next()
	pathtest.Must(t, err)
	if content, _ := io.ReadAll(layer); header.Name != "plugin" || header.Mode != 0o755 || string(content) != "code" {
		t.Errorf("the layer has %+v with %q", header, content)
	}
}
