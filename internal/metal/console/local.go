package console

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/coder/websocket"
	"golang.org/x/term"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// SocketPath returns the path of the local console socket, which only root can open.
func SocketPath(baseDir string) string { return filepath.Join(baseDir, "console.sock") }

// serveLocal serves the console route on the local socket. It requires no token, because anyone who
// can open the socket can also read the disks.
func (b *Broker) serveLocal(ctx context.Context) error {
	l, err := listenLocal(SocketPath(b.cfg.BaseDir))
	if err != nil {
		return fmt.Errorf("listen on console socket: %w", err)
	}
	defer func() { _ = os.Remove(SocketPath(b.cfg.BaseDir)) }()
	mux := http.NewServeMux()
	mux.HandleFunc("GET /v1/vms/{id}/console", func(w http.ResponseWriter, r *http.Request) {
		mode := metalv1.ConsoleMode(r.URL.Query().Get("mode"))
		if mode != metalv1.ConsoleSSH {
			mode = metalv1.ConsoleTTY
		}
		h, err := b.Open(r.Context(), token.Grant{VM: r.PathValue("id"), Mode: mode, User: "root@host"})
		if err != nil {
			status := http.StatusServiceUnavailable
			switch {
			case errors.Is(err, vm.ErrNotFound):
				status = http.StatusNotFound
			case errors.Is(err, vm.ErrConflict):
				status = http.StatusConflict
			}
			http.Error(w, err.Error(), status)
			return
		}
		h.ServeHTTP(w, r)
	})
	return rest.Serve(ctx, l, mux, rest.ServeOptions{Logger: b.cfg.Logger})
}

// listenLocal listens on a Unix socket, replacing a stale one. The caller must remove it.
func listenLocal(path string) (net.Listener, error) {
	if err := fsutil.Remove(path); err != nil {
		return nil, err
	}
	l, err := fspath.Listen(context.Background(), path)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(path, 0o600); err != nil {
		_ = l.Close()
		return nil, err
	}
	return l, nil
}

// detachKey is Ctrl-].
const detachKey = 0x1d

// AttachTerminal connects in and out to a console until ctx is done, the console closes or the user
// types Ctrl-]. If in is a terminal, it is put in raw mode meanwhile. AttachTerminal closes conn.
func AttachTerminal(ctx context.Context, conn *websocket.Conn, in io.Reader, out io.Writer) error {
	defer func() { _ = conn.CloseNow() }()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if f, ok := in.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		state, err := term.MakeRaw(int(f.Fd()))
		if err != nil {
			return fmt.Errorf("set terminal to raw mode: %w", err)
		}
		defer func() { _ = term.Restore(int(f.Fd()), state) }()
		go forwardResizes(ctx, conn, int(f.Fd()))
	}
	go func() { cancel(forwardInput(ctx, conn, in)) }()
	for {
		_, data, err := conn.Read(ctx)
		if err != nil {
			return exitError(ctx, err)
		}
		if _, err := out.Write(data); err != nil {
			return err
		}
	}
}

var errDetached = errors.New("detached")

// exitError converts a read error to the result of AttachTerminal, which is nil for a normal exit.
func exitError(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); errors.Is(cause, errDetached) || errors.Is(cause, context.Canceled) {
		return nil
	}
	var closed websocket.CloseError
	if errors.As(err, &closed) {
		if closed.Code == websocket.StatusNormalClosure {
			return nil
		}
		return errors.New(closed.Reason)
	}
	return err
}

// forwardInput sends input to the console. EOF leaves the console open.
func forwardInput(ctx context.Context, conn *websocket.Conn, in io.Reader) error {
	buf := make([]byte, 4096)
	for {
		n, err := in.Read(buf)
		data, _, detached := strings.Cut(string(buf[:n]), string(rune(detachKey)))
		if len(data) > 0 {
			if err := conn.Write(ctx, websocket.MessageBinary, []byte(data)); err != nil {
				return err
			}
		}
		if detached {
			return errDetached
		}
		if err != nil {
			<-ctx.Done()
			return ctx.Err()
		}
	}
}

// forwardResizes sends the terminal size initially and whenever it changes.
func forwardResizes(ctx context.Context, conn *websocket.Conn, fd int) {
	changed := make(chan os.Signal, 1)
	signal.Notify(changed, syscall.SIGWINCH)
	defer signal.Stop(changed)
	for {
		if cols, rows, err := term.GetSize(fd); err == nil && cols > 0 && rows > 0 {
			_ = conn.Write(ctx, websocket.MessageText, fmt.Appendf(nil, `{"resize":{"cols":%d,"rows":%d}}`, cols, rows))
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
	}
}
