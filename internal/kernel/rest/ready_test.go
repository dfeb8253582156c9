package rest

import (
	"context"
	"io"
	"net/http"
	"testing"
)

func TestWatchSendsReadyFrames(t *testing.T) {
	ready := make(chan Frames, 2)
	ready <- Frames{Revision: 8, Events: [][]byte{[]byte(`{"b":2}`)}}
	ready <- Frames{Revision: 9, Events: [][]byte{[]byte(`{"c":3}`), []byte(`{"d":4}`)}}
	awaited := false
	mux, _ := watchAPI(t, Watch{
		Next: func(context.Context) (Frames, error) {
			if awaited {
				return Frames{}, io.EOF
			}
			awaited = true
			return Frames{Revision: 7, Events: [][]byte{[]byte(`{"a":1}`)}}, nil
		},
		Ready: func() (f Frames, ok bool, err error) {
			select {
			case f = <-ready:
				return f, true, nil
			default:
				return f, false, nil
			}
		},
	})
	addr, _ := startServer(t, mux, ServeOptions{})
	r, err := http.Get("http://" + addr + "/events?sse=true")
	if err != nil {
		t.Fatal(err)
	}
	defer r.Body.Close()
	b, err := io.ReadAll(r.Body)
	const want = "id: 7\ndata: {\"a\":1}\n\nid: 8\ndata: {\"b\":2}\n\ndata: {\"c\":3}\n\nid: 9\ndata: {\"d\":4}\n\n"
	if err != nil || string(b) != want {
		t.Errorf("%q, %v", b, err)
	}
}
