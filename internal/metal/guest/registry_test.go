package guest

import (
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestRegistryIsReadOnly(t *testing.T) {
	registry := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusTeapot) })
	handler := New(Config{Registry: registry}).handler("vm")
	for method, want := range map[string]int{http.MethodHead: http.StatusTeapot, http.MethodPut: http.StatusMethodNotAllowed} {
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, httptest.NewRequest(method, "/v2/freehold-csi/manifests/latest", nil))
		if w.Code != want {
			t.Errorf("%s: status %d, want %d", method, w.Code, want)
		}
	}
}
