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

	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// sshd is a guest's SSH server: it lets root in with the keys that the keyring has for the VM. Its shell says what size it
// has when it is asked "size", ends at "exit", and says again what else it hears.
type sshd struct {
	t       *testing.T
	guest   *keyring
	id      string
	config  *ssh.ServerConfig
	mu      sync.Mutex
	dialled []string
	logins  int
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
	s.dialled = append(s.dialled, fmt.Sprint(slot, ":", port))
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
		case "shell":
			go func() {
				buf := make([]byte, 4096)
				for {
					n, err := channel.Read(buf)
					if err != nil {
						return
					}
					switch heard := string(buf[:n]); heard {
					case "exit":
						channel.Close()
					case "size":
						mu.Lock()
						fmt.Fprintf(channel, "%dx%d\n", size.Cols, size.Rows)
						mu.Unlock()
					default:
						fmt.Fprintf(channel, "heard %s\n", heard)
					}
				}
			}()
		}
		if r.WantReply {
			_ = r.Reply(true, nil)
		}
	}
}

func (d *desk) withSSHD(id string) (*sshd, *keyring) {
	d.t.Helper()
	guest := &keyring{}
	s := newSSHD(d.t, guest, id)
	d.config.Keys, d.config.Dial = guest, s.dial
	d.restart()
	return s, guest
}

// marks are the VMs whose guests may have a session's key.
func (d *desk) marks() (names []string) {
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

func TestShellIsTheViewersOwn(t *testing.T) {
	d := newDesk(t)
	s, guest := d.withSSHD("a")
	d.machine("a", 7)
	w := d.watch("a", token.SSH)
	w.until("pty xterm-256color\n")
	if s.dialled[0] != "7:22" {
		t.Errorf("dialled %v", s.dialled)
	}
	w.send(websocket.MessageBinary, "size")
	w.until("80x24\n")
	w.send(websocket.MessageText, `{"resize":{"cols":132,"rows":50}}`)
	w.until("now 132x50\n")
	w.send(websocket.MessageBinary, "hello")
	w.until("heard hello\n")
	// The key was needed for the login only.
	wait.Until(t, "the guest has lost the key", func() ([]string, bool) {
		left := append(d.marks(), guest.of("a")...)
		return left, len(left) == 0
	})
	other := d.watch("a", token.SSH)
	other.send(websocket.MessageBinary, "exit")
	if end := other.end(); end.Code != websocket.StatusNormalClosure {
		t.Errorf("%v", end)
	}
	w.send(websocket.MessageBinary, "still there?")
	w.until("heard still there?\n")
	bad := d.watch("a", token.SSH)
	bad.send(websocket.MessageText, "nonsense")
	if end := bad.end(); end.Code != websocket.StatusUnsupportedData {
		t.Errorf("%v", end)
	}
}

func TestShellNeedsAGuestThatLetsItIn(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d := newDesk(t)
		d.config.LoginTimeout = 300 * time.Millisecond
		s, guest := d.withSSHD("a")
		// No listener may stay open: virtual time stands still while a goroutine blocks on a socket.
		d.record("a", 1)
		open := func() error {
			_, err := d.broker.Open(t.Context(), token.Grant{VM: "a", Mode: token.SSH})
			return err
		}
		guest.deaf = true
		var problem *rest.Problem
		if err := open(); !errors.As(err, &problem) || problem.Status != 503 {
			t.Errorf("a guest that takes no keys: %v", err)
		}
		d.broker.cfg.Dial = func(context.Context, int, int) (net.Conn, error) { return nil, io.ErrUnexpectedEOF }
		if err := open(); !errors.As(err, &problem) || problem.Status != 503 {
			t.Errorf("a guest without an SSH server: %v", err)
		}
		d.broker.cfg.Dial = func(context.Context, int, int) (net.Conn, error) { c, _ := net.Pipe(); return c, nil }
		if err := open(); !errors.As(err, &problem) || problem.Status != 503 {
			t.Errorf("a guest that says nothing: %v", err)
		}
		d.broker.cfg.Dial = s.dial
		err := d.store.Update(t.Context(), func(tx store.Tx) error {
			r, err := vm.Records.Get(tx, "a")
			if err != nil {
				return err
			}
			r.Status.State = vm.StateStopped
			return vm.Records.Update(tx, r)
		})
		if err != nil {
			t.Fatal(err)
		}
		if err := open(); !errors.Is(err, vm.ErrConflict) {
			t.Errorf("a machine that does not run: %v", err)
		}
		if _, err := d.broker.Open(t.Context(), token.Grant{VM: "none", Mode: token.SSH}); !errors.Is(err, vm.ErrNotFound) {
			t.Errorf("no machine: %v", err)
		}
	})
}

// TestKeysOfACrashAreSwept: what a killed host daemon left is taken away by the next one, when the guest can be told.
func TestKeysOfACrashAreSwept(t *testing.T) {
	d := newDesk(t)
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
	guest.deaf = true
	if err := d.broker.sessions.sweepOnce(t.Context()); err != nil || strings.Join(d.marks(), " ") != "a" {
		t.Errorf("only that of no VM has to be forgotten: %v %v", err, d.marks())
	}
	guest.deaf = false
	if err := d.broker.sessions.sweepOnce(t.Context()); err != nil || len(d.marks()) != 0 || len(guest.of("a")) != 0 {
		t.Errorf("%v %v %v", err, d.marks(), guest.of("a"))
	}
}

// lockedBuffer is a terminal's output.
type lockedBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

func TestHostsOwnConsole(t *testing.T) {
	d := newDesk(t)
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
	wait.Until(t, "the socket is there", func() (any, bool) {
		info, err := os.Stat(path)
		if err != nil {
			return err, false
		}
		return info.Mode(), info.Mode().Perm() == 0o600
	})
	d.broker.Attach("a")
	d.attached(m)
	m.say("login: ")
	in, typed := io.Pipe()
	out := &lockedBuffer{}
	left := make(chan error, 1)
	go func() { left <- AttachTerminal(ctx, path, "a", in, out) }()
	wait.Until(t, "the console shows", func() (string, bool) {
		got := out.String()
		return got, got == "login: "
	})
	if _, err := io.WriteString(typed, "root\r"); err != nil {
		t.Fatal(err)
	}
	m.untilHeard("root\r")
	if _, err := io.WriteString(typed, "x\x1d"); err != nil {
		t.Fatal(err)
	}
	if err := <-left; err != nil {
		t.Errorf("leaving: %v", err)
	}
	m.untilHeard("root\rx")
	if err := AttachTerminal(ctx, path, "none", strings.NewReader(""), out); err == nil || !strings.Contains(err.Error(), "no such virtual machine") {
		t.Errorf("%v", err)
	}
	shell := &lockedBuffer{}
	if err := Attach(ctx, path, "a", token.SSH, strings.NewReader("exit"), shell); err != nil || !strings.Contains(shell.String(), "pty") || s.logins != 1 {
		t.Errorf("%v %q", err, shell.String())
	}
	// A machine that goes away ends its console.
	d.untilMetric("freehold_console_viewers", 0)
	go func() { left <- AttachTerminal(ctx, path, "a", strings.NewReader(""), out) }()
	d.untilMetric("freehold_console_viewers", 1)
	if err := d.broker.Remove(ctx, "a"); err != nil {
		t.Fatal(err)
	}
	if err := <-left; err != nil {
		t.Errorf("%v", err)
	}
}
