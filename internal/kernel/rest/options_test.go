package rest

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/danielgtaylor/huma/v2"

	"freehold.dev/freehold/api/meta"
)

// newCustomAPI serves an API with non-default options.
func newCustomAPI(t *testing.T, logs io.Writer) (*API, string) {
	t.Helper()
	a := New(http.NewServeMux(), Config{
		Title: "Host", Version: "1", Prefixes: []string{"/"}, Logger: slog.New(slog.NewJSONHandler(logs, nil)),
		OperationHeader: "X-Operation-ID", HideMethods: true, FallbackAccess: View,
		SecuritySchemes: map[string]*huma.SecurityScheme{"mutualTLS": {Type: "mutualTLS"}},
		Authenticate: func(r *http.Request) (context.Context, error) {
			if r.Header.Get("Known") == "" {
				return nil, Unauthorized("unknown caller")
			}
			return r.Context(), nil
		},
		Authorize: func(context.Context, Access) error { return nil },
	})
	type thing struct {
		Size int    `json:"size" required:"true"`
		Name string `json:"name"`
		Part *struct {
			ID string `json:"id" required:"true"`
		} `json:"part" required:"true"`
	}
	Register(a, Operation{Method: "PUT", Path: "/v1/things", ID: "put-thing", Access: Edit}, func(ctx context.Context, in *struct{ Body thing }) (*struct{ Body string }, error) {
		return &struct{ Body string }{ClientOperationID(ctx)}, nil
	})
	a.Handle(Operation{Method: "GET", Path: "/v1/raw", ID: "raw", Access: View}, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			t.Error(err)
			return
		}
		defer conn.Close()
		_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: raw\r\n\r\nmine")
	}))
	server := httptest.NewServer(a.Handler())
	t.Cleanup(server.Close)
	return a, server.URL
}

func send(t *testing.T, method, url, body string, header ...string) (*http.Response, meta.Failure) {
	t.Helper()
	req, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	var f meta.Failure
	if resp.StatusCode >= 400 {
		if err := json.Unmarshal(data, &f); err != nil {
			t.Fatalf("%s: %v", data, err)
		}
	}
	return resp, f
}

func TestOperationHeader(t *testing.T) {
	var logs bytes.Buffer
	_, url := newCustomAPI(t, &logs)
	for given, kept := range map[string]bool{"op-7.a_B": true, "": false, "a b": false, strings.Repeat("x", 129): false, strings.Repeat("x", 128): true} {
		logs.Reset()
		resp, _ := send(t, "PUT", url+"/v1/things", `{"size":1,"part":{"id":"a"}}`, "Known", "yes", "X-Operation-ID", given)
		got := resp.Header.Get("X-Operation-ID")
		if resp.StatusCode != 200 || got == "" || (got == given) != kept || got == resp.Header.Get("X-Request-ID") {
			t.Errorf("%q: status %d, response header %q", given, resp.StatusCode, got)
		}
		if !strings.Contains(logs.String(), `"operation_id":"`+got+`"`) {
			t.Errorf("the log has no %q: %s", got, logs.String())
		}
	}
}

func TestHideMethodsAndFallbackAccess(t *testing.T) {
	_, url := newCustomAPI(t, io.Discard)
	for _, c := range []struct {
		method, path string
		known        string
		status       int
	}{
		{"POST", "/v1/things", "yes", 404},
		{"OPTIONS", "/v1/things", "yes", 404},
		{"GET", "/v1/none", "yes", 404},
		{"GET", "/v1//things", "yes", 404},
		{"GET", "/", "yes", 404},
		{"GET", "/v1/none", "", 401},
		{"GET", "/v1//things", "", 401},
		{"PUT", "/v1/things", "", 401},
	} {
		resp, _ := send(t, c.method, url+c.path, "", "Known", c.known)
		if resp.StatusCode != c.status || resp.Header.Get("Allow") != "" || resp.Header.Get("WWW-Authenticate") != "" {
			t.Errorf("%s %s: %d %v", c.method, c.path, resp.StatusCode, resp.Header)
		}
	}
}

func TestRequiredFields(t *testing.T) {
	a, url := newCustomAPI(t, io.Discard)
	for body, fields := range map[string]string{
		`{}`:                        "part size",
		`{"size":null,"part":null}`: "size part",
		`{"size":1,"part":{}}`:      "part.id",
		`{"size":0,"name":null,"part":{"id":""}}`:    "",
		`{"size":1,"size":2,"part":{"id":"","x":1}}`: "size part.x",
		`{"size":1,"part":{"id":null}}`:              "part.id",
	} {
		_, f := send(t, "PUT", url+"/v1/things", body, "Known", "yes")
		var got []string
		if f.Details != nil {
			for _, c := range f.Details.Causes {
				got = append(got, c.Field)
			}
		}
		if strings.Join(got, " ") != fields {
			t.Errorf("%s: %v %q", body, got, f.Message)
		}
	}
	if got := a.OpenAPI().Components.Schemas.Map()["Thing"].Required; strings.Join(got, " ") != "size name part" {
		t.Errorf("documented as required: %v", got)
	}
}

func TestHijack(t *testing.T) {
	_, url := newCustomAPI(t, io.Discard)
	req, err := http.NewRequest("GET", url+"/v1/raw", nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Known", "yes")
	req.Header.Set("Connection", "Upgrade")
	req.Header.Set("Upgrade", "raw")
	resp, err := http.DefaultTransport.RoundTrip(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	line, err := bufio.NewReader(resp.Body).ReadString('\n')
	if resp.StatusCode != http.StatusSwitchingProtocols || line != "mine" || !errors.Is(err, io.EOF) {
		t.Errorf("%d %q %v", resp.StatusCode, line, err)
	}
}
