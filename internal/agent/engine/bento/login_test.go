package bento_test

import (
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"

	hubv1 "freehold.dev/freehold/api/hub"
)

// refusingPostgres returns the address of a server that refuses every login.
func refusingPostgres(t *testing.T) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			backend := pgproto3.NewBackend(conn, conn)
			_, _ = backend.ReceiveStartupMessage()
			backend.Send(&pgproto3.ErrorResponse{Severity: "FATAL", Code: "28P01", Message: "wrong password"})
			_ = backend.Flush()
			conn.Close()
		}
	}()
	return listener.Addr().String()
}

func TestIdleOutputThatCannotLogInIsAProblem(t *testing.T) {
	t.Parallel()
	search := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusUnauthorized) }))
	t.Cleanup(search.Close)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: search.Certificate().Raw})
	const (
		openSearch = "{opensearch: {urls: [%q], index: i, action: index, id: a, tls: {enabled: true, root_cas: %q}}}"
		postgres   = "{sql_raw: {driver: postgres, dsn: %q, query: SELECT 1}}"
	)
	for want, output := range map[string]string{
		"wrong password":    fmt.Sprintf(postgres, "postgres://u:p@"+refusingPostgres(t)+"/d?sslmode=disable"),
		"no such file":      fmt.Sprintf(postgres, "postgres://u@/d?host=/nonexistent"),
		"check basic_auth":  fmt.Sprintf(openSearch, search.URL, ca),
		"unknown authority": fmt.Sprintf(openSearch, search.URL, ""),
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			r := newNode(t).observe("input: {generate: {mapping: root = deleted(), interval: 1h}}\noutput: " + output)
			r.awaitProblem("disconnected output")
			r.awaitMetrics(want, func(m hubv1.Metrics) bool { return strings.Contains(fmt.Sprint(m.Components), want) })
		})
	}
}
