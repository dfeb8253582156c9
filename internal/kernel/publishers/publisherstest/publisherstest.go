// Package publisherstest serves a mirror that behaves like the Image Factory.
package publisherstest

import (
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/kernel/publishers"
)

// Mirror starts a mirror that has a tiny image for each registered schematic. All Talos versions have the
// extensions iscsi-tools and util-linux-tools, and only 1.12.6 has zfs.
func Mirror(t testing.TB) publishers.Mirror {
	var registered sync.Map
	registered.Store(publishers.PlainSchematic, true)
	mux := http.NewServeMux()
	mux.HandleFunc("GET /talos/version/{version}/extensions/official", func(w http.ResponseWriter, r *http.Request) {
		list := `{"name":"siderolabs/iscsi-tools"},{"name":"siderolabs/util-linux-tools"}`
		if r.PathValue("version") == "v1.12.6" {
			list += `,{"name":"siderolabs/zfs"}`
		}
		fmt.Fprintf(w, "[%s]", list)
	})
	mux.HandleFunc("POST /talos/schematics", func(w http.ResponseWriter, r *http.Request) {
		text, _ := io.ReadAll(r.Body)
		id := fmt.Sprintf("%x", sha256.Sum256(text))
		registered.Store(id, true)
		w.WriteHeader(http.StatusCreated)
		fmt.Fprintf(w, `{"id":%q}`, id)
	})
	mux.HandleFunc("GET /talos/image/{schematic}/{version}/{file}", func(w http.ResponseWriter, r *http.Request) {
		if _, ok := registered.Load(r.PathValue("schematic")); !ok {
			w.WriteHeader(http.StatusNotFound)
		}
		fmt.Fprintf(w, "%-510s\x55\xaa", r.URL.Path) // a boot sector
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	return publishers.Mirror(server.URL)
}
