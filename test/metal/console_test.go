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
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/golang-jwt/jwt/v5"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// signer issues console tokens, as Atlas does.
type signer struct {
	kid string
	key ed25519.PrivateKey
}

func newSigner(t testing.TB, kid string) signer {
	t.Helper()
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return signer{kid, key}
}

func (m signer) token(t testing.TB, vm, mode string) string {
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

// trust makes the host accept the signer's tokens.
func (h *host) trust(m signer) {
	h.t.Helper()
	x := base64.RawURLEncoding.EncodeToString(m.key.Public().(ed25519.PublicKey))
	h.sync(metalv1.Sync{TrustedKeys: []metalv1.TrustedKey{{ID: m.kid, Type: "OKP", Curve: "Ed25519", X: x}}})
}

// openConsole returns a connection, or the status of the error response.
func (h *host) openConsole(client *http.Client, id, mode, token string) (*websocket.Conn, int) {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	conn, err := metalclient.New(h.api, client).OpenConsole(ctx, id, metalv1.ConsoleMode(mode), token)
	if rejected, ok := errors.AsType[*metalclient.Error](err); ok {
		return nil, rejected.StatusCode
	}
	if err != nil {
		h.t.Fatal(err)
	}
	h.t.Cleanup(func() { _ = conn.CloseNow() })
	return conn, http.StatusSwitchingProtocols
}

// viewer is a console client that records all output.
type viewer struct {
	t    testing.TB
	conn *websocket.Conn

	mu    sync.Mutex
	shown bytes.Buffer
	ended error
}

// attach opens a console and reads it in the background.
func (h *host) attach(m signer, id, mode string) *viewer {
	h.t.Helper()
	conn, status := h.openConsole(h.client("atlas"), id, mode, m.token(h.t, id, mode))
	if conn == nil {
		h.t.Fatalf("open console: status %d", status)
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

func (v *viewer) typeLine(line string) {
	v.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	if err := v.conn.Write(ctx, websocket.MessageBinary, []byte(line+"\n")); err != nil {
		v.t.Fatalf("type %q: %v", line, err)
	}
}

// expect waits until the output matches pattern and returns the submatches.
func (v *viewer) expect(pattern string) []string {
	v.t.Helper()
	var found []string
	exp := regexp.MustCompile(pattern)
	wait.NoError(v.t, "the console shows "+pattern, func() error {
		screen := v.screen()
		if found = exp.FindStringSubmatch(screen); found == nil {
			v.mu.Lock()
			defer v.mu.Unlock()
			return fmt.Errorf("%w: %q", v.ended, proctest.Tail(screen, 2000))
		}
		return nil
	})
	return found
}

// echo runs a command that prints word. The quotes keep the terminal's own echo from matching.
func (v *viewer) echo(word string) {
	v.t.Helper()
	v.typeLine("echo " + word[:1] + "''" + word[1:])
	v.expect(word)
}

func TestConsoles(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	address := public(1)
	atlas, untrusted := newSigner(t, "atlas-1"), newSigner(t, "atlas-1")
	h.trust(atlas)
	spec := h.spec(address)
	const specKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc ada"
	spec.SSHKeys = []string{specKey}
	h.create("web", spec)
	h.waitConverged("web")
	boot := r.bootID(address)

	t.Run("requires a matching single-use token", func(t *testing.T) {
		used := atlas.token(t, "web", "tty")
		conn, _ := h.openConsole(h.client("atlas"), "web", "tty", used)
		if conn == nil {
			t.Fatal("valid token was rejected")
		}
		_ = conn.CloseNow()
		for name, c := range map[string]struct {
			id, mode, token string
			want            int
		}{
			"none":             {"web", "tty", "", 401},
			"malformed":        {"web", "tty", "open sesame", 401},
			"untrusted key":    {"web", "tty", untrusted.token(t, "web", "tty"), 401},
			"used twice":       {"web", "tty", used, 401},
			"for another VM":   {"web", "tty", atlas.token(t, "db", "tty"), 403},
			"for another mode": {"web", "ssh", atlas.token(t, "web", "tty"), 403},
			"no such VM":       {"db", "tty", atlas.token(t, "db", "tty"), 404},
		} {
			if _, got := h.openConsole(h.client("atlas"), c.id, c.mode, c.token); got != c.want {
				t.Errorf("%s: %d, want %d", name, got, c.want)
			}
		}
	})
	first, second := h.attach(atlas, "web", "tty"), h.attach(atlas, "web", "tty")
	t.Run("all viewers get scrollback and live output", func(t *testing.T) {
		first.expect("freehold: web is ready: instance web, boot " + boot)
		second.expect("boot " + boot)
		first.echo("hello-of-the-first")
		second.expect("hello-of-the-first")
		second.echo("hello-of-the-second")
		first.expect("hello-of-the-second")
	})
	t.Run("stalled viewer does not block others", func(t *testing.T) {
		// Shrink the socket buffers, so that metald's writes block.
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
		first.typeLine("head -c 200000 /dev/zero | tr '\\0' x | fold -w 100; echo written''-all")
		first.expect("written-all")
		second.expect("written-all")
		if got := r.bootID(address); got != boot {
			t.Errorf("rebooted: %s", got)
		}
		wait.Until(t, "the stalled viewer is disconnected", func() (string, bool) {
			log := h.logs.String()
			return proctest.Tail(log, 2000), strings.Contains(log, "the viewer reads too slowly")
		})
		ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
		defer cancel()
		var err error
		for err == nil {
			_, _, err = stalled.Read(ctx)
		}
		var closed websocket.CloseError
		if errors.As(err, &closed) && closed.Code != websocket.StatusPolicyViolation || ctx.Err() != nil {
			t.Errorf("stalled viewer ended with %v, want a policy violation", err)
		}
		first.echo("still-here")
		second.expect("still-here")
	})
	t.Run("SSH key is revoked after login", func(t *testing.T) {
		shell := h.attach(atlas, "web", "ssh")
		shell.typeLine("id; tty")
		shell.expect(`uid=0\(root\)`)
		shell.expect("/dev/pts/")
		wait.NoError(t, "the session's key is gone", func() error {
			keys, err := r.guestPage(address, "/keys")
			if err == nil && keys != specKey {
				err = fmt.Errorf("the guest has the keys %q", keys)
			}
			return err
		})
		shell.echo("goes-on-without")
		shell.typeLine("exit")
		wait.NoError(t, "the console ends with its shell", func() error {
			shell.mu.Lock()
			defer shell.mu.Unlock()
			if websocket.CloseStatus(shell.ended) != websocket.StatusNormalClosure {
				return fmt.Errorf("%w", shell.ended)
			}
			return nil
		})
	})
	t.Run("viewer survives VM restart", func(t *testing.T) {
		h.must(h.atlas().RestartVM(t.Context(), "web"))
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
		first.expect("boot " + boot)
		first.echo("after-the-restart")
		second.expect("after-the-restart")
	})
	t.Run("scrollback survives daemon restart", func(t *testing.T) {
		h.kill()
		h.start()
		v := h.attach(atlas, "web", "tty")
		v.expect("after-the-restart")
		v.echo("after-the-daemon")
		if got := r.bootID(address); got != boot {
			t.Errorf("rebooted: %s", got)
		}
	})
	t.Run("local commands", func(t *testing.T) { h.checkLocalCommands(t, boot) })
}

// checkLocalCommands tests the "metald vm" commands.
func (h *host) checkLocalCommands(t *testing.T, boot string) {
	t.Helper()
	metald := func(args ...string) string {
		return proctest.Run(t, proctest.Command(t, "metald", append(args, "--base-dir", h.base)...))
	}
	list := metald("vm", "list")
	want := `^ID +DESIRED +STATE +PHASE +CPU +MEMORY +DISK +AGE +ERROR\nweb +running +running +ready +1000m +128Mi +256Mi +\d+[sm] +-\n$`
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
			t.Errorf("metald vm describe leaks %s:\n%s", secret, described)
		}
	}
	if out, err := proctest.Command(t, "metald", "vm", "console", "db", "--base-dir", h.base).CombinedOutput(); err == nil || !strings.Contains(string(out), `virtual machine "db" not found`) {
		t.Errorf("console of a missing VM: %v: %s", err, out)
	}

	// script gives the command a terminal.
	cmd := exec.Command("script", "-qec", proctest.Binary(t, "metald")+" vm console web --base-dir "+h.base, "/dev/null")
	keyboard, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	terminal := proctest.Start(t, cmd)
	defer terminal.Kill()
	terminal.AwaitOutput("after-the-daemon")
	if _, err := io.WriteString(keyboard, "echo in-a''-terminal $(cat /proc/sys/kernel/random/boot_id)\r"); err != nil {
		t.Fatal(err)
	}
	terminal.AwaitOutput("in-a-terminal " + boot)
	if _, err := io.WriteString(keyboard, "\x1d"); err != nil {
		t.Fatal(err)
	}
	if err := terminal.Wait(); err != nil {
		t.Errorf("metald vm console: %v", err)
	}
}
