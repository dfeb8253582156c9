//go:build integration

package metal

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/golang-jwt/jwt/v5"

	"freehold.dev/freehold/internal/testkit/wait"
)

// minter is who signs console tokens, as the region's controller does.
type minter struct {
	kid string
	key ed25519.PrivateKey
}

func newMinter(t testing.TB, kid string) minter {
	t.Helper()
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return minter{kid, key}
}

// trusted is the public half, as a sync has it.
func (m minter) trusted() map[string]any {
	x := base64.RawURLEncoding.EncodeToString(m.key.Public().(ed25519.PublicKey))
	return map[string]any{"kid": m.kid, "kty": "OKP", "crv": "Ed25519", "x": x}
}

func (m minter) token(t testing.TB, vm, mode string) string {
	t.Helper()
	now := time.Now()
	token := jwt.NewWithClaims(jwt.SigningMethodEdDSA, jwt.MapClaims{
		"sub": "ada", "vm": vm, "mode": mode, "jti": rand.Text(), "iat": now.Unix(), "exp": now.Add(time.Minute).Unix(),
	})
	token.Header["kid"] = m.kid
	text, err := token.SignedString(m.key)
	if err != nil {
		t.Fatal(err)
	}
	return text
}

// trust makes the keys those that console tokens are signed with.
func (h *host) trust(minters ...minter) {
	h.t.Helper()
	keys := []any{}
	for _, m := range minters {
		keys = append(keys, m.trusted())
	}
	h.call(http.StatusOK, http.MethodPost, "/v1/sync", map[string]any{"wireguard_peers": []any{}, "images": []any{}, "trusted_keys": keys})
}

// openConsole answers the connection, or the status of the refusal.
func (h *host) openConsole(client *http.Client, id, mode, token string) (*websocket.Conn, int) {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	header := http.Header{}
	if token != "" {
		header.Set("X-Console-Token", token)
	}
	conn, response, err := websocket.Dial(ctx, h.api+vm(id)+"/console?mode="+mode, &websocket.DialOptions{HTTPClient: client, HTTPHeader: header})
	switch {
	case err == nil:
		conn.SetReadLimit(1 << 20)
		h.t.Cleanup(func() { _ = conn.CloseNow() })
		return conn, http.StatusSwitchingProtocols
	case response == nil:
		h.t.Fatalf("open a console: %v", err)
	}
	return nil, response.StatusCode
}

// viewer is a person at a console: all that it showed.
type viewer struct {
	t    testing.TB
	conn *websocket.Conn

	mu    sync.Mutex
	shown bytes.Buffer
	ended error
}

// look opens a console, and reads it all the time.
func (h *host) look(m minter, id, mode string) *viewer {
	h.t.Helper()
	conn, status := h.openConsole(h.client("atlas"), id, mode, m.token(h.t, id, mode))
	if conn == nil {
		h.t.Fatalf("no console: %d", status)
	}
	v := &viewer{t: h.t, conn: conn}
	go func() {
		for {
			_, data, err := conn.Read(context.Background())
			v.mu.Lock()
			v.shown.Write(data)
			v.ended = err
			v.mu.Unlock()
			if err != nil {
				return
			}
		}
	}()
	return v
}

func (v *viewer) screen() string {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.shown.String()
}

// typed sends a line.
func (v *viewer) typed(line string) {
	v.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	if err := v.conn.Write(ctx, websocket.MessageBinary, []byte(line+"\n")); err != nil {
		v.t.Fatalf("type %q: %v", line, err)
	}
}

// sees waits until the screen has it, and answers what it found.
func (v *viewer) sees(pattern string) []string {
	v.t.Helper()
	var found []string
	exp := regexp.MustCompile(pattern)
	wait.NoError(v.t, "the console shows "+pattern, func() error {
		screen := v.screen()
		if found = exp.FindStringSubmatch(screen); found == nil {
			v.mu.Lock()
			defer v.mu.Unlock()
			return fmt.Errorf("%w: %q", v.ended, tail(screen, 2000))
		}
		return nil
	})
	return found
}

// asks types a command whose answer cannot be taken for its echo.
func (v *viewer) asks(word string) {
	v.t.Helper()
	v.typed("echo " + word[:1] + "''" + word[1:])
	v.sees(word)
}

func TestConsolesOfARunningGuest(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	address := public(1)
	atlas, stranger := newMinter(t, "atlas-1"), newMinter(t, "atlas-1")
	h.trust(atlas)
	spec := h.spec(address)
	const declared = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc ada"
	spec["ssh_keys"] = []string{declared}
	h.call(http.StatusAccepted, http.MethodPut, vm("web"), spec)
	h.settled("web")
	boot := r.bootID(address)

	t.Run("needs a token that is good once, for this console", func(t *testing.T) {
		used := atlas.token(t, "web", "tty")
		conn, _ := h.openConsole(h.client("atlas"), "web", "tty", used)
		if conn == nil {
			t.Fatal("a good token is refused")
		}
		_ = conn.CloseNow()
		for name, c := range map[string]struct {
			id, mode, token string
			want            int
		}{
			"none":                 {"web", "tty", "", 401},
			"no token at all":      {"web", "tty", "open sesame", 401},
			"signed by a stranger": {"web", "tty", stranger.token(t, "web", "tty"), 401},
			"used twice":           {"web", "tty", used, 401},
			"for another VM":       {"web", "tty", atlas.token(t, "db", "tty"), 403},
			"for another mode":     {"web", "ssh", atlas.token(t, "web", "tty"), 403},
			"no such VM":           {"db", "tty", atlas.token(t, "db", "tty"), 404},
		} {
			if _, got := h.openConsole(h.client("atlas"), c.id, c.mode, c.token); got != c.want {
				t.Errorf("%s: %d, want %d", name, got, c.want)
			}
		}
	})
	first, second := h.look(atlas, "web", "tty"), h.look(atlas, "web", "tty")
	t.Run("shows what was, then what is, to all viewers", func(t *testing.T) {
		first.sees("freehold: web is ready: instance web, boot " + boot)
		second.sees("boot " + boot)
		first.asks("hello-of-the-first")
		second.sees("hello-of-the-first")
		second.asks("hello-of-the-second")
		first.sees("hello-of-the-second")
	})
	t.Run("a viewer who reads nothing slows nobody", func(t *testing.T) {
		// Small buffers, that it is metald who has to wait for it, and not they.
		if err := h.in(func() error { return os.WriteFile("/proc/sys/net/ipv4/tcp_wmem", []byte("4096 16384 16384"), 0) }); err != nil {
			t.Fatal(err)
		}
		idle := h.client("atlas").Transport.(*http.Transport).Clone()
		idle.DialContext = func(ctx context.Context, network, to string) (net.Conn, error) {
			c, err := h.dial(ctx, network, to)
			if err == nil {
				err = c.(*net.TCPConn).SetReadBuffer(4096)
			}
			return c, err
		}
		stalled, status := h.openConsole(&http.Client{Transport: idle}, "web", "tty", atlas.token(t, "web", "tty"))
		if stalled == nil {
			t.Fatal(status)
		}
		// Far more than those buffers hold.
		first.typed("head -c 200000 /dev/zero | tr '\\0' x | fold -w 100; echo written''-all")
		first.sees("written-all")
		second.sees("written-all")
		if got := r.bootID(address); got != boot {
			t.Errorf("booted anew: %s", got)
		}
		wait.Until(t, "the stalled viewer is disconnected", func() (string, bool) {
			log := h.logs.String()
			return tail(log, 2000), strings.Contains(log, "the viewer reads too slowly")
		})
		ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
		defer cancel()
		var err error
		for err == nil {
			_, _, err = stalled.Read(ctx)
		}
		var closed websocket.CloseError
		if errors.As(err, &closed) && closed.Code != websocket.StatusPolicyViolation || ctx.Err() != nil {
			t.Errorf("who read nothing is not cut off as such: %v", err)
		}
		first.asks("still-here")
		second.sees("still-here")
	})
	t.Run("a shell over SSH, whose key is gone afterwards", func(t *testing.T) {
		shell := h.look(atlas, "web", "ssh")
		shell.typed("id; tty")
		shell.sees(`uid=0\(root\)`)
		shell.sees("/dev/pts/")
		wait.NoError(t, "the session's key is gone", func() error {
			keys, err := r.guestPage(address, "/keys")
			if err == nil && keys != declared {
				err = fmt.Errorf("the guest has the keys %q", keys)
			}
			return err
		})
		shell.asks("goes-on-without")
		shell.typed("exit")
		wait.NoError(t, "the console ends with its shell", func() error {
			shell.mu.Lock()
			defer shell.mu.Unlock()
			if websocket.CloseStatus(shell.ended) != websocket.StatusNormalClosure {
				return fmt.Errorf("%w", shell.ended)
			}
			return nil
		})
	})
	t.Run("a viewer stays when the VM restarts", func(t *testing.T) {
		h.call(http.StatusAccepted, http.MethodPost, vm("web")+"/restart", nil)
		wait.NoError(t, "another boot", func() error {
			got, err := r.guestPage(address, "/boot-id")
			if err == nil && got == boot {
				err = errors.New("the same boot")
			}
			if err == nil {
				boot = got
			}
			return err
		})
		first.sees("boot " + boot)
		first.asks("after-the-restart")
		second.sees("after-the-restart")
	})
	t.Run("what was shown survives the host daemon", func(t *testing.T) {
		h.kill()
		h.start()
		v := h.look(atlas, "web", "tty")
		v.sees("after-the-restart")
		v.asks("after-the-daemon")
		if got := r.bootID(address); got != boot {
			t.Errorf("booted anew: %s", got)
		}
	})
	t.Run("for a person on the host", func(t *testing.T) { h.personLooks(t, boot) })
}

// personLooks uses the commands for a person who is root on the host.
func (h *host) personLooks(t *testing.T, boot string) {
	t.Helper()
	metald := func(args ...string) string {
		out, err := exec.Command(binary(t, "metald"), append(args, "--base-dir", h.base)...).CombinedOutput()
		if err != nil {
			t.Fatalf("metald %v: %v: %s", args, err, out)
		}
		return string(out)
	}
	list := metald("vm", "list")
	want := `^ID +DECLARED +STATE +PHASE +CPU +MEMORY +DISK +AGE +ERROR\nweb +running +running +ready +1000m +128Mi +256Mi +\d+[sm] +-\n$`
	if !regexp.MustCompile(want).MatchString(list) {
		t.Errorf("metald vm list:\n%s", list)
	}
	described := metald("vm", "describe", "web")
	for _, line := range []string{`"id": "web"`, `"state": "running"`, `"restart_generation": 1`, `"ref": "guest@1"`} {
		if !strings.Contains(described, line) {
			t.Errorf("metald vm describe has no %s:\n%s", line, described)
		}
	}
	for _, secret := range []string{"http://", h.base, "SECRET"} {
		if strings.Contains(described, secret) {
			t.Errorf("metald vm describe tells %s:\n%s", secret, described)
		}
	}
	if out, err := exec.Command(binary(t, "metald"), "vm", "console", "db", "--base-dir", h.base).CombinedOutput(); err == nil || !strings.Contains(string(out), `there is no virtual machine "db"`) {
		t.Errorf("a console of no VM: %v: %s", err, out)
	}

	// script gives the command a terminal.
	cmd := exec.Command("script", "-qec", binary(t, "metald")+" vm console web --base-dir "+h.base, "/dev/null")
	keyboard, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	screen := &lockedBuffer{}
	cmd.Stdout, cmd.Stderr = screen, screen
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	defer func() { _ = cmd.Process.Signal(syscall.SIGKILL) }()
	sees := func(text string) {
		t.Helper()
		wait.NoError(t, "the terminal shows "+text, func() error {
			if s := screen.String(); !strings.Contains(s, text) {
				return fmt.Errorf("%q", tail(s, 2000))
			}
			return nil
		})
	}
	sees("after-the-daemon")
	if _, err := io.WriteString(keyboard, "echo in-a''-terminal $(cat /proc/sys/kernel/random/boot_id)\r"); err != nil {
		t.Fatal(err)
	}
	sees("in-a-terminal " + boot)
	if _, err := io.WriteString(keyboard, "\x1d"); err != nil {
		t.Fatal(err)
	}
	if err := wait.Receive(t, "Ctrl-] ends metald vm console", ended); err != nil {
		t.Errorf("metald vm console ends with %v", err)
	}
}
