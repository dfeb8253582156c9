package metal_test

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
)

// startFakeHost serves fixed responses to the examples, because starting a VM requires root.
func startFakeHost() *httptest.Server {
	mux := http.NewServeMux()
	respond := func(route string, status int, body any) {
		mux.HandleFunc(route, func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(status)
			json.NewEncoder(w).Encode(body)
		})
	}
	accepted := metalv1.VM{ID: "web", Desired: metalv1.Desired{Generation: 1}}
	running := accepted
	running.Observed = metalv1.Observed{Generation: 1, State: metalv1.StateRunning}
	full := metalv1.FailureDetail{Code: metalv1.CodeInsufficientCapacity, Message: "not enough storage"}

	respond("PUT /v1/vms/web", http.StatusAccepted, accepted)
	respond("GET /v1/vms/web", http.StatusOK, running)
	respond("PUT /v1/vms/web/disk", http.StatusConflict, metalv1.Failure{Error: full})
	respond("POST /v1/sync", http.StatusOK, metalv1.HostReport{})
	mux.HandleFunc("GET /v1/vms/web/console", func(w http.ResponseWriter, r *http.Request) {
		if conn, err := websocket.Accept(w, r, nil); err == nil {
			conn.Write(r.Context(), websocket.MessageBinary, []byte("web login:"))
			conn.Close(websocket.StatusNormalClosure, "")
		}
	})
	return httptest.NewTLSServer(mux)
}
