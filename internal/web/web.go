// Package web serves the web console. The console is a client of the operator API that runs in the
// browser, so it has no permissions of its own. See README.md for its structure.
package web

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"embed"
	"fmt"
	"html/template"
	"io/fs"
	"net/http"
	"sync"
	"time"

	"github.com/klauspost/compress/gzhttp"

	"freehold.dev/freehold/internal/kernel/rest"
)

var (
	//go:embed static
	static embed.FS
	//go:embed index.html
	indexHTML string
)

// policy allows no inline script. The nonce is for the style sheets of the editor and the terminal.
const policy = "default-src 'none'; script-src 'self'; style-src 'self' 'nonce-%s'; img-src 'self' data:; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

// Register serves the console at / and below /ui/, the API reference at /docs, and the OpenAPI
// document of api at /openapi.json. sessionCookie is the name of the cookie that a login sets.
func Register(api *rest.API, sessionCookie string) {
	get := func(path, id string, h http.HandlerFunc) {
		api.Handle(rest.Operation{Method: http.MethodGet, Path: path, ID: id, Access: rest.Public, Hidden: true, AnyReplica: true}, gzhttp.GzipHandler(h))
	}
	index := template.Must(template.New("index").Parse(indexHTML))
	for _, path := range []string{"/{$}", "/ui/{path...}", "/docs"} {
		get(path, "get-console", func(w http.ResponseWriter, r *http.Request) {
			_, err := r.Cookie(sessionCookie)
			// Without a cookie, the page can show the login form at once. After a link from another
			// site, however, the browser withholds the cookie, so the page must ask the API.
			anonymous := err != nil && r.Header.Get("Sec-Fetch-Site") != "cross-site"
			nonce := rand.Text()
			w.Header().Set("Content-Type", "text/html; charset=utf-8")
			w.Header().Set("Content-Security-Policy", fmt.Sprintf(policy, nonce))
			w.Header().Set("Cross-Origin-Opener-Policy", "same-origin")
			w.Header().Set("Referrer-Policy", "same-origin")
			_ = index.Execute(w, map[string]any{"Nonce": nonce, "Anonymous": anonymous})
		})
	}
	get("/static/{path...}", "get-console-file", func(w http.ResponseWriter, r *http.Request) {
		data, err := fs.ReadFile(static, "static/"+r.PathValue("path"))
		if err != nil {
			api.Fail(w, r, rest.NotFound("path %q not found", r.URL.Path))
			return
		}
		serveFile(w, r, data)
	})
	document := sync.OnceValues(api.Document) // rendered on first use, after all routes are registered
	get("/openapi.json", "get-openapi", func(w http.ResponseWriter, r *http.Request) {
		data, err := document()
		if err != nil {
			api.Fail(w, r, err)
			return
		}
		serveFile(w, r, data)
	})
}

// serveFile lets browsers cache data, but revalidate it, so that an upgrade takes effect at once.
func serveFile(w http.ResponseWriter, r *http.Request, data []byte) {
	w.Header().Set("Cache-Control", "no-cache")
	w.Header().Set("ETag", fmt.Sprintf(`W/"%x"`, sha256.Sum256(data)))
	http.ServeContent(w, r, r.URL.Path, time.Time{}, bytes.NewReader(data))
}
