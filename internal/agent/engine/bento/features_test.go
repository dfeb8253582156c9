package bento_test

import (
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Every documented way to use a value delivers it unchanged, as does a secret reference in the
// Bloblang of a config that was stored before the lint rejected those.
func TestValuesArriveVerbatim(t *testing.T) {
	t.Parallel()
	const value = `a" + (6*7).string() + "b /#@?&%41 \n ${HOME} ${{HOME}} ${!hostname()} ${{!x}} ${secret:v} ü: [*a, {b}] $`
	got := make(chan map[string]string, 1)
	target := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		fields := map[string]string{"query": r.URL.Query().Get("q")}
		_ = json.NewDecoder(r.Body).Decode(&fields)
		_, fields["userinfo"], _ = r.BasicAuth()
		for _, name := range []string{"Secret", "Variable", "Function"} {
			fields["header "+name] = r.Header.Get(name)
		}
		got <- fields
	}))
	defer target.Close()
	n := newNode(t)
	n.secrets["v"], n.variables = value, map[string]string{"V": value}
	r := n.start(`
input:
  generate:
    count: 1
    mapping: |
      root.function = secret("v")
      root.variable = "${V}"
      root.raw = """${V}"""
      root.env = env("V")
pipeline:
  processors:
    - compress: {algorithm: zstd}
    - decompress: {algorithm: zstd}
error_handling: {strategy: reject}
metrics: {prometheus: {}}
output:
  fallback:
    - http_client:
        url: http://u:${secret:v|url}@` + target.Listener.Addr().String() + `/?q=${secret:v|url}
        headers: {Secret: ${secret:v}, Variable: ${V}, Function: '${! secret("v") }'}
`)
	if n.ended(r); r.Err() != nil {
		t.Fatal(r.Err())
	}
	fields := wait.Receive(t, "the request", got)
	if len(fields) != 9 {
		t.Errorf("got %q", fields)
	}
	for name, arrived := range fields {
		if arrived != value {
			t.Errorf("%s arrived as %s", name, arrived)
		}
	}
}

func TestBuiltInVariablesAndImports(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	library, out := filepath.Join(dir, "a.blobl"), filepath.Join(dir, "out")
	if err := os.WriteFile(library, []byte("map shout {\nroot = this.uppercase()\n}"), 0o600); err != nil {
		t.Fatal(err)
	}
	n := newNode(t)
	n.variables = map[string]string{"FREEHOLD_STREAM": "forged", "OUT": out, "LIBRARY": library}
	n.ended(n.start(`
input:
  generate:
    count: 1
    mapping: |
      import "${LIBRARY}"
      root = "${FREEHOLD_STREAM}".apply("shout") + " ${PATH}"
output: {file: {path: ${OUT}}}
`))
	if got, err := os.ReadFile(out); string(got) != "ORDERS "+os.Getenv("PATH")+"\n" {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestSharedHTTPServer(t *testing.T) {
	t.Parallel()
	n, address := newNode(t), freeAddress(t)
	content := `
http: {address: "` + address + `", debug_endpoints: true}
input: {http_server: {path: "/post/{id}"}}
pipeline: {processors: [mapping: root = @id]}
output: {sync_response: {}}
`
	n.ready(n.start(content))
	for path, want := range map[string]string{"/post/7": "7", "/debug/config/yaml": "404 page not found\n"} {
		body := apitest.Client{T: t, URL: "http://" + address}.Do(http.MethodPost, path, "x", "Content-Type", "text/plain").Body
		if string(body) != want {
			t.Errorf("%s: got %q, want %q", path, body, want)
		}
	}
	second := n.start(content)
	n.ended(second)
	if f := second.Err(); f == nil || f.Code != "listen_failed" || !strings.Contains(f.Message, "address already in use") {
		t.Errorf("failure = %+v", f)
	}

	// A stream that does not need the server leaves the port alone.
	unused := freeAddress(t)
	n.ready(n.start("http: {enabled: true, address: '" + unused + "'}\ninput: {generate: {mapping: root = 1}}\n" + dropOutput))
	if _, err := net.Dial("tcp", unused); !errors.As(err, new(*net.OpError)) {
		t.Errorf("connecting to the unused address: %v", err)
	}
}
