package apitest

import (
	"bytes"
	"encoding/json"
	"net/http"
	"strings"
	"testing"
)

// Object is a JSON object.
type Object = map[string]any

// Field returns the value at a dotted path in decoded JSON, or nil if there is none.
func Field(v any, path string) any {
	for name := range strings.SplitSeq(path, ".") {
		object, _ := v.(Object)
		v = object[name]
	}
	return v
}

// Response is a response that has been read. Its methods report failures to T.
type Response struct {
	T testing.TB
	// Request names the request in failure messages, as in "GET /readyz".
	Request string
	Status  int
	Header  http.Header
	Body    []byte
}

// Want ends the test unless the response has the given status code.
func (r *Response) Want(status int) *Response {
	r.T.Helper()
	if r.Status != status {
		r.T.Fatalf("%s: status %d, want %d: %s", r.Request, r.Status, status, r.Body)
	}
	return r
}

// WantBody checks that the body contains each of the texts.
func (r *Response) WantBody(texts ...string) *Response {
	r.T.Helper()
	for _, text := range texts {
		if !bytes.Contains(r.Body, []byte(text)) {
			r.T.Errorf("%s: %q is not in %s", r.Request, text, r.Body)
		}
	}
	return r
}

// Decode decodes the body into out. It ends the test if that fails.
func (r *Response) Decode(out any) {
	r.T.Helper()
	if err := json.Unmarshal(r.Body, out); err != nil {
		r.T.Fatalf("%s: %v: %s", r.Request, err, r.Body)
	}
}

// Object returns the decoded body.
func (r *Response) Object() Object {
	r.T.Helper()
	var object Object
	r.Decode(&object)
	return object
}

// Field returns the value at a dotted path in the body, or nil if there is none.
func (r *Response) Field(path string) any {
	r.T.Helper()
	return Field(r.Object(), path)
}

// Text returns the string at a dotted path, or "" if there is none.
func (r *Response) Text(path string) string {
	r.T.Helper()
	text, _ := r.Field(path).(string)
	return text
}

// Number returns the integer at a dotted path, or -1 if there is none.
func (r *Response) Number(path string) int {
	r.T.Helper()
	if n, ok := r.Field(path).(float64); ok {
		return int(n)
	}
	return -1
}

// Column returns the string at a dotted path in each item of a list.
func (r *Response) Column(path string) []string {
	r.T.Helper()
	items, _ := r.Field("items").([]any)
	column := make([]string, len(items))
	for i, item := range items {
		column[i], _ = Field(item, path).(string)
	}
	return column
}
