package rest

import (
	"net/http"
	"reflect"
	"testing"
)

// Response collides with http.Response.
type Response struct{ Name string }

func TestSchemaNameCollision(t *testing.T) {
	name := newSchemaNamer()
	for range 2 {
		if got := name(reflect.TypeFor[http.Response](), ""); got != "Response" {
			t.Errorf("first name = %s", got)
		}
		if got := name(reflect.TypeFor[*Response](), ""); got != "RestResponse" {
			t.Errorf("second name = %s", got)
		}
	}
}
