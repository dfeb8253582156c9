package console

import (
	"bytes"
	"crypto/rand"
	"errors"
	"strings"
	"testing"

	"github.com/coder/websocket"
	"golang.org/x/crypto/ssh"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestExec(t *testing.T) {
	d := newFixture(t)
	_, guest := d.withSSHD("a")
	guest.fetchesKeys = true
	d.record("a", 1)
	w := d.watch("a", metalv1.ConsoleExec)
	config := &ssh.ClientConfig{HostKeyCallback: ssh.InsecureIgnoreHostKey()}
	conn, channels, requests, err := ssh.NewClientConn(websocket.NetConn(w.ctx, w.conn, websocket.MessageBinary), "a", config)
	if err != nil {
		t.Fatal(err)
	}
	client := ssh.NewClient(conn, channels, requests)
	defer client.Close()
	if len(guest.of("a")) > 0 || guest.called > 0 {
		t.Errorf("keys after the login: %q; %d installations", guest.of("a"), guest.called)
	}
	for _, size := range []int{0, 3 << 20} { // more than an SSH window
		session, err := client.NewSession()
		if err != nil {
			t.Fatal(err)
		}
		in := make([]byte, size)
		rand.Read(in)
		var stderr bytes.Buffer
		session.Stdin, session.Stderr = bytes.NewReader(in), &stderr
		out, err := session.Output("cat")
		exit, ok := errors.AsType[*ssh.ExitError](err)
		if !ok || exit.ExitStatus() != 7 || !bytes.Equal(out, in) || stderr.String() != "done" {
			t.Errorf("%d of %d bytes, stderr %q, %v", len(out), size, &stderr, err)
		}
	}
}

func TestReadLog(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	long := strings.Repeat("x", 2*chunkSize)
	for i, c := range []struct {
		written string
		offset  int64
		tail    int
		want    string
		skipped int64
	}{
		{"", 0, 5, "", 0},
		{"a\nb\n", 0, -1, "a\nb\n", 0},
		{"", 0, 1, "b\n", 0},
		{"", 0, 0, "", 0},
		{"", 0, 9, "a\nb\n", 0},
		{"", 99, -1, "a\nb\n", 0},
		{long, 4, -1, long, 0},
		{"", 0, 2, "b\n" + long, 0},
		{strings.Repeat("y", LogSize), 4, -1, strings.Repeat("y", Scrollback), 2 * chunkSize},
	} {
		if c.written != "" {
			m.print(c.written)
		}
		page, err := d.broker.ReadLog("a", c.offset, c.tail)
		if err != nil || string(page.Data) != c.want || page.Skipped != c.skipped || (page.Next == page.Size) != (c.skipped == 0) {
			t.Errorf("case %d: %.20q, next %d of %d, skipped %d, %v", i, page.Data, page.Next, page.Size, page.Skipped, err)
		}
	}
}
