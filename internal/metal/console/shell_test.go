package console

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coder/websocket"
	"golang.org/x/crypto/ssh"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// sshd is a fake guest SSH server that accepts the keyring's keys for root. Its shell reports
// terminal size changes, exits on "exit" and echoes other input.
type sshd struct {
	t      *testing.T
	guest  *keyring
	id     string
	config *ssh.ServerConfig
	mu     sync.Mutex
	dialed []string
	logins int
}

func newSSHD(t *testing.T, guest *keyring, id string) *sshd {
	t.Helper()
	_, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	signer, err := ssh.NewSignerFromKey(private)
	if err != nil {
		t.Fatal(err)
	}
	s := &sshd{t: t, guest: guest, id: id}
	s.config = &ssh.ServerConfig{PublicKeyCallback: func(meta ssh.ConnMetadata, key ssh.PublicKey) (*ssh.Permissions, error) {
		for _, line := range guest.of(id) {
			known, _, _, _, err := ssh.ParseAuthorizedKey([]byte(line))
			if err == nil && meta.User() == "root" && bytes.Equal(known.Marshal(), key.Marshal()) {
				return nil, nil
			}
		}
		return nil, errors.New("unknown key")
	}}
	s.config.AddHostKey(signer)
	return s
}

func (s *sshd) dial(_ context.Context, slot, port int) (net.Conn, error) {
	s.mu.Lock()
	s.dialed = append(s.dialed, fmt.Sprint(slot, ":", port))
	s.mu.Unlock()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	defer l.Close()
	conn, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		return nil, err
	}
	s.t.Cleanup(func() { conn.Close() })
	accepted, err := l.Accept()
	if err != nil {
		return nil, err
	}
	go s.serve(accepted)
	return conn, nil
}

func (s *sshd) serve(conn net.Conn) {
	defer conn.Close()
	_, channels, requests, err := ssh.NewServerConn(conn, s.config)
	if err != nil {
		return
	}
	s.mu.Lock()
	s.logins++
	s.mu.Unlock()
	go ssh.DiscardRequests(requests)
	for offered := range channels {
		channel, requests, err := offered.Accept()
		if err != nil {
			return
		}
		go s.session(channel, requests)
	}
}

func (s *sshd) session(channel ssh.Channel, requests <-chan *ssh.Request) {
	defer channel.Close()
	var mu sync.Mutex
	var size struct{ Cols, Rows, Width, Height uint32 }
	for r := range requests {
		switch r.Type {
		case "pty-req":
			var pty struct {
				Term                      string
				Cols, Rows, Width, Height uint32
				Modes                     string
			}
			_ = ssh.Unmarshal(r.Payload, &pty)
			size.Cols, size.Rows = pty.Cols, pty.Rows
			fmt.Fprintf(channel, "pty %s\n", pty.Term)
		case "window-change":
			mu.Lock()
			_ = ssh.Unmarshal(r.Payload, &size)
			fmt.Fprintf(channel, "now %dx%d\n", size.Cols, size.Rows)
			mu.Unlock()
		case "exec":
			r.Reply(true, nil)
			// OpenSSH can also send the status before the last output.
			channel.SendRequest("exit-status", false, ssh.Marshal(struct{ Status uint32 }{7}))
			io.Copy(channel, channel)
			io.WriteString(channel.Stderr(), "done")
			return
		case "shell":
			go func() {
				buf := make([]byte, 4096)
				for {
					n, err := channel.Read(buf)
					if err != nil {
						return
					}
					switch received := string(buf[:n]); received {
					case "exit":
						channel.Close()
					case "size":
						mu.Lock()
						fmt.Fprintf(channel, "%dx%d\n", size.Cols, size.Rows)
						mu.Unlock()
					default:
						fmt.Fprintf(channel, "heard %s\n", received)
					}
				}
			}()
		}
		if r.WantReply {
			_ = r.Reply(true, nil)
		}
	}
}

func (d *fixture) withSSHD(id string) (*sshd, *keyring) {
	d.t.Helper()
	guest := &keyring{}
	s := newSSHD(d.t, guest, id)
	d.config.Keys, d.config.Dial = guest, s.dial
	d.restart()
	return s, guest
}

// marks returns the VMs that are marked as possibly having a session key.
func (d *fixture) marks() (names []string) {
	d.t.Helper()
	err := d.store.View(d.t.Context(), func(r store.Reader) error {
		blobs, err := r.Blobs(sessionsPrefix)
		for _, b := range blobs {
			names = append(names, strings.TrimPrefix(b.Name, sessionsPrefix))
		}
		return err
	})
	if err != nil {
		d.t.Fatal(err)
	}
	return names
}

func TestShell(t *testing.T) {
	d := newFixture(t)
	s, guest := d.withSSHD("a")
	d.machine("a", 7)
	w := d.watch("a", metalv1.ConsoleSSH)
	w.until("pty xterm-256color\n")
	if s.dialed[0] != "7:22" {
		t.Errorf("dialed %v", s.dialed)
	}
	w.send(websocket.MessageBinary, "size")
	w.until("80x24\n")
	w.send(websocket.MessageText, `{"resize":{"cols":132,"rows":50}}`)
	w.until("now 132x50\n")
	w.send(websocket.MessageBinary, "hello")
	w.until("heard hello\n")
	// The key was needed for the login only.
	wait.Until(t, "the key is revoked", func() ([]string, bool) {
		detached := append(d.marks(), guest.of("a")...)
		return detached, len(detached) == 0
	})
	other := d.watch("a", metalv1.ConsoleSSH)
	other.send(websocket.MessageBinary, "exit")
	if end := other.end(); end.Code != websocket.StatusNormalClosure {
		t.Errorf("%v", end)
	}
	w.send(websocket.MessageBinary, "still there?")
	w.until("heard still there?\n")
	bad := d.watch("a", metalv1.ConsoleSSH)
	bad.send(websocket.MessageText, "nonsense")
	if end := bad.end(); end.Code != websocket.StatusUnsupportedData {
		t.Errorf("%v", end)
	}
}

func TestShellErrors(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d := newFixture(t)
		d.config.LoginTimeout = 14 * time.Second
		s, guest := d.withSSHD("a")
		// No listener may stay open: virtual time stands still while a goroutine blocks on a socket.
		d.record("a", 1)
		open := func() error {
			_, err := d.broker.Open(t.Context(), token.Grant{VM: "a", Mode: metalv1.ConsoleSSH})
			return err
		}
		guest.ignoreKeys = true
		var problem *rest.Problem
		if err := open(); !errors.As(err, &problem) || problem.Status != 503 {
			t.Errorf("guest that ignores keys: %v", err)
		}
		if len(s.dialed) != 3 {
			t.Errorf("%d failed logins, want 3; OpenSSH would block the host after more", len(s.dialed))
		}
		d.broker.cfg.Dial = func(context.Context, int, int) (net.Conn, error) { return nil, io.ErrUnexpectedEOF }
		if err := open(); !errors.As(err, &problem) || problem.Status != 503 {
			t.Errorf("a guest without an SSH server: %v", err)
		}
		d.broker.cfg.Dial = func(context.Context, int, int) (net.Conn, error) { c, _ := net.Pipe(); return c, nil }
		if err := open(); !errors.As(err, &problem) || problem.Status != 503 {
			t.Errorf("unresponsive guest: %v", err)
		}
		d.broker.cfg.Dial = s.dial
		err := d.store.Update(t.Context(), func(tx store.Tx) error {
			r, err := vm.Records.Get(tx, "a")
			if err != nil {
				return err
			}
			r.Status.State = metalv1.StateStopped
			return vm.Records.Update(tx, r)
		})
		if err != nil {
			t.Fatal(err)
		}
		if err := open(); !errors.Is(err, vm.ErrConflict) {
			t.Errorf("stopped VM: %v", err)
		}
		if _, err := d.broker.Open(t.Context(), token.Grant{VM: "none", Mode: metalv1.ConsoleSSH}); !errors.Is(err, vm.ErrNotFound) {
			t.Errorf("missing VM: %v", err)
		}
	})
}

func TestSweepRevokesLeftoverKeys(t *testing.T) {
	d := newFixture(t)
	_, guest := d.withSSHD("a")
	d.machine("a", 1)
	if err := d.broker.sessions.add(t.Context(), "a", "ssh-ed25519 AAAA left"); err != nil {
		t.Fatal(err)
	}
	if err := d.broker.sessions.add(t.Context(), "gone", "ssh-ed25519 AAAA left"); err != nil {
		t.Fatal(err)
	}
	if err := d.broker.sessions.sweepOnce(t.Context()); err != nil || len(d.marks()) != 2 || len(guest.of("a")) != 1 {
		t.Errorf("keys in use were swept: %v %v %v", err, d.marks(), guest.of("a"))
	}
	d.restart()
	guest.ignoreKeys = true
	if err := d.broker.sessions.sweepOnce(t.Context()); err != nil || strings.Join(d.marks(), " ") != "a" {
		t.Errorf("want only the deleted VM's marker cleared: %v %v", err, d.marks())
	}
	guest.ignoreKeys = false
	if err := d.broker.sessions.sweepOnce(t.Context()); err != nil || len(d.marks()) != 0 || len(guest.of("a")) != 0 {
		t.Errorf("%v %v %v", err, d.marks(), guest.of("a"))
	}
}

func TestLocalDelete(t *testing.T) {
	d := newFixture(t)
	d.config.DeleteVM = func(_ context.Context, id string, force bool) error {
		if id == "locked" && !force {
			return vm.ErrConflict
		}
		return nil
	}
	d.restart()
	ctx, cancel := context.WithCancel(t.Context())
	served := make(chan error, 1)
	go func() { served <- d.broker.Run(ctx) }()
	wait.NoError(t, "a deletion is accepted", func() error { return metal.DeleteLocalVM(ctx, SocketPath(d.base), "a", false) })
	if err := metal.DeleteLocalVM(ctx, SocketPath(d.base), "locked", true); err != nil {
		t.Errorf("forced deletion: %v", err)
	}
	if err := metal.DeleteLocalVM(ctx, SocketPath(d.base), "locked", false); err == nil || !strings.Contains(err.Error(), "409") {
		t.Errorf("deleting a locked VM: %v", err)
	}
	cancel()
	if err := <-served; err != nil {
		t.Error(err)
	}
}

func TestLocalConsole(t *testing.T) {
	d := newFixture(t)
	s, _ := d.withSSHD("a")
	m := d.machine("a", 1)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	served := make(chan error, 1)
	go func() { served <- d.broker.Run(ctx) }()
	defer func() {
		cancel()
		if err := <-served; err != nil {
			t.Error(err)
		}
	}()
	path := SocketPath(d.base)
	wait.Until(t, "the socket exists", func() (any, bool) {
		info, err := os.Stat(path)
		if err != nil {
			return err, false
		}
		return info.Mode(), info.Mode().Perm() == 0o600
	})
	d.broker.Attach("a")
	d.waitAttached(m)
	m.print("login: ")
	in, typed := io.Pipe()
	out := &testkit.Buffer{}
	detached := make(chan error, 1)
	attach := func(id string, mode metalv1.ConsoleMode, in io.Reader, out io.Writer) error {
		conn, err := metal.OpenLocalConsole(ctx, path, id, mode)
		if err != nil {
			return err
		}
		return metal.AttachTerminal(ctx, conn, in, out)
	}
	go func() { detached <- attach("a", metalv1.ConsoleTTY, in, out) }()
	wait.Until(t, "the prompt appears", func() (string, bool) {
		got := out.String()
		return got, got == "login: "
	})
	if _, err := io.WriteString(typed, "root\r"); err != nil {
		t.Fatal(err)
	}
	m.untilReceived("root\r")
	if _, err := io.WriteString(typed, "x\x1d"); err != nil {
		t.Fatal(err)
	}
	if err := <-detached; err != nil {
		t.Errorf("detach: %v", err)
	}
	m.untilReceived("root\rx")
	if err := attach("none", metalv1.ConsoleTTY, strings.NewReader(""), out); err == nil || !strings.Contains(err.Error(), "virtual machine not found") {
		t.Errorf("%v", err)
	}
	shell := &testkit.Buffer{}
	if err := attach("a", metalv1.ConsoleSSH, strings.NewReader("exit"), shell); err != nil || !strings.Contains(shell.String(), "pty") || s.logins != 1 {
		t.Errorf("%v %q", err, shell.String())
	}
	// Deleting the VM closes its console.
	d.untilMetric("freehold_console_viewers", 0)
	go func() { detached <- attach("a", metalv1.ConsoleTTY, strings.NewReader(""), out) }()
	d.untilMetric("freehold_console_viewers", 1)
	if err := d.broker.Remove(ctx, "a"); err != nil {
		t.Fatal(err)
	}
	if err := <-detached; err != nil {
		t.Errorf("%v", err)
	}
}
