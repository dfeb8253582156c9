//go:build integration

package atlas

import (
	"bufio"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"strings"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// thief has the regional CA from a backup of the server.
type thief struct {
	sandbox
	ca *pki.CA
	// restored is a data directory with that backup.
	restored string
}

func (s sandbox) stealBackup() thief {
	s.Helper()
	backup, dir := filepath.Join(s.TempDir(), "backup"), s.TempDir()
	s.freehold("backup %s --data %s", backup, filepath.Join(s.dir, "data"))
	s.freehold("restore %s --data %s", backup, dir)
	db, err := sqlite.Open(s.Context(), filepath.Join(dir, "freehold.db"), sqlite.Options{MustExist: true})
	s.must(err)
	defer db.Close()
	root, err := secrets.Open(s.Context(), db, filepath.Join(dir, "root.key"))
	s.must(err)
	var pair pki.Pair
	s.must(db.View(s.Context(), func(r store.Reader) error {
		sealed, readErr := r.Blob("atlas/ca")
		data, unsealErr := root.Unseal(sealed, "atlas/ca")
		return errors.Join(readErr, unsealErr, json.Unmarshal(data, &pair))
	}))
	ca, err := pki.LoadCA(pair)
	s.must(err)
	return thief{s, ca, dir}
}

// dial connects to a host as the server or, on the coordination port, as another host.
func (t thief) dial(host string, role pki.Role) net.Conn {
	t.Helper()
	h, err := client.Hosts(t.client).Get(t.Context(), host)
	t.must(err)
	r := h.Status.Registration
	port := map[pki.Role]int{pki.Atlas: r.APIPort, pki.Node: r.CoordinationPort}[role]
	pair, err := t.ca.Issue(pki.Subject{Name: "atlas", Role: role}, time.Now())
	t.must(err)
	certificate, err := tls.X509KeyPair(pair.Certificate, pair.Key)
	t.must(err)
	conn, err := tls.Dial("tcp", netip.AddrPortFrom(r.Address, uint16(port)).String(), &tls.Config{
		InsecureSkipVerify:   true, //nolint:gosec // a thief does not care
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &certificate, nil },
	})
	t.must(err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// isServed reports whether a request on conn gets a response.
func isServed(conn net.Conn) bool {
	_, _ = io.WriteString(conn, "GET /v1/vms HTTP/1.1\r\nHost: host\r\n\r\n") // the read fails too
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	return err == nil && resp.Body.Close() == nil
}

func (t thief) requireRefused(host string) {
	t.Helper()
	if isServed(t.dial(host, pki.Atlas)) || isServed(t.dial(host, pki.Node)) {
		t.Errorf("%s accepts the old CA", host)
	}
}

// rotateRegionCA rotates the CA while the VM a is in use, and a thief is connected to every host.
func (s sandbox) rotateRegionCA() {
	t := s.stealBackup()
	stolen := map[string]net.Conn{}
	for _, host := range hosts {
		stolen[host] = t.dial(host, pki.Atlas)
		if !isServed(stolen[host]) {
			s.Fatalf("%s refuses the CA before the rotation", host)
		}
	}
	w := s.startWorkload("a")
	cmd := s.command("freehold", "console", "a")
	keyboard, err := cmd.StdinPipe()
	s.must(err)
	console := proctest.Start(s, cmd)
	defer console.Kill()
	useConsole := func(word string) {
		wait.Until(s, "the console prints "+word, func() (string, bool) {
			_, _ = io.WriteString(keyboard, "echo "+word+"$((6*7))\n")
			return proctest.Tail(console.Output(), 2000), strings.Contains(console.Output(), word+"42")
		})
	}
	useConsole("before")

	s.Log(s.freehold("rotate region-ca --wait --timeout 100s")) // less than the hosts' limit for idle connections
	for host, conn := range stolen {
		if isServed(conn) {
			s.Errorf("%s still serves a connection of the old CA", host)
		}
		t.requireRefused(host)
	}
	useConsole("after")
	w.Finish(workload.Limits{})
}
