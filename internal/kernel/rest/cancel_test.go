package rest

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
)

// A client that closes only its sending side cancels its request, but still receives the response.
func TestCanceledWriteIsNotAcknowledged(t *testing.T) {
	api, mux := newFixture(t, nil, nil)
	Register(api, Operation{Method: "POST", Path: "/api/v1/typed", ID: "typed", Access: Public},
		func(ctx context.Context, _ *struct{}) (*struct{}, error) {
			<-ctx.Done()
			return nil, nil
		})
	api.Handle(Operation{Method: "POST", Path: "/api/v1/raw", ID: "raw", Access: Public},
		http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
	server := httptest.NewServer(mux)
	defer server.Close()

	for _, name := range []string{"typed", "raw"} {
		t.Run(name, func(t *testing.T) {
			conn, err := net.Dial("tcp", server.Listener.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			if err := httptest.NewRequest("POST", "/api/v1/"+name, nil).Write(conn); err != nil {
				t.Fatal(err)
			}
			if err := conn.(*net.TCPConn).CloseWrite(); err != nil {
				t.Fatal(err)
			}
			if response, _ := io.ReadAll(conn); len(response) > 0 {
				t.Errorf("got a response to a canceled request:\n%s", response)
			}
		})
	}
}
