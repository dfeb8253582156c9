package httpapi

import (
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"time"
)

var get = Request{Method: http.MethodGet, Path: "/things"}

type apiError struct{ *ErrorResponse }

func (e apiError) Error() string { return e.Summary }

func serve(t *testing.T, handler http.HandlerFunc) *Client {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return &Client{Server: server.URL, HTTP: server.Client(), DecodeError: func(r *ErrorResponse) error { return apiError{r} }}
}

func TestRequestEncoding(t *testing.T) {
	c := serve(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		w.WriteHeader(http.StatusAccepted)
		json.NewEncoder(w).Encode([]string{r.RequestURI, r.Header.Get("Authorization"), r.Header.Get("Content-Type"), string(body)})
	})
	c.Token = "secret"
	r := Request{Method: http.MethodPut, Path: "/a%2Fb", Query: Params{"set": "x y", "empty": ""}, Body: []int{1}}
	var got []string
	status, err := c.Do(t.Context(), r, &got)
	want := []string{"/a%2Fb?set=x+y", "Bearer secret", "application/json", "[1]"}
	if err != nil || status != http.StatusAccepted || !slices.Equal(got, want) {
		t.Errorf("Do = %d, %q, %v; want 202, %q", status, got, err, want)
	}
}

func TestResponseLimit(t *testing.T) {
	c := serve(t, func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "1234") })
	for limit, fits := range map[int64]bool{0: true, 3: false, 4: true} {
		c.MaxResponseBytes = limit
		if _, _, err := c.Read(t.Context(), get); (err == nil) != fits {
			t.Errorf("read 4 bytes with a limit of %d: error = %v", limit, err)
		}
	}
}

func TestErrorResponse(t *testing.T) {
	c := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Retry-After", "7")
		http.Error(w, "busy for a while", http.StatusTooManyRequests)
	})
	c.MaxErrorBytes = 4
	errs := map[string]error{}
	_, errs["Do"] = c.Do(t.Context(), get, nil)
	_, errs["Open"] = c.Open(t.Context(), get)
	_, errs["OpenWebSocket"] = c.OpenWebSocket(t.Context(), get)
	for method, err := range errs {
		e, ok := errors.AsType[apiError](err)
		if !ok {
			t.Fatalf("%s: error = %v, want an API error", method, err)
		}
		if e.StatusCode != http.StatusTooManyRequests || e.RetryAfter != 7*time.Second {
			t.Errorf("%s: status %d, retry after %s", method, e.StatusCode, e.RetryAfter)
		}
		if string(e.Body) != "busy" || e.BodyErr == nil {
			t.Errorf("%s: body = %q, %v; want a truncated body and an error", method, e.Body, e.BodyErr)
		}
	}
}

func TestTruncatedResponseIsConnectError(t *testing.T) {
	c := serve(t, func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Content-Length", "10") })
	if _, _, err := c.Read(t.Context(), get); !errors.As(err, new(*ConnectError)) {
		t.Errorf("error = %v, want a ConnectError", err)
	}
}
