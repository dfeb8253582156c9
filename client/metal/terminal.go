package metal

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/coder/websocket"
	"golang.org/x/term"
)

const (
	detachKey      = 0x1d // Ctrl-]
	resizeInterval = 200 * time.Millisecond
)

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
		go WatchTerminalSize(ctx, int(f.Fd()), func(cols, rows int) {
			_ = conn.Write(ctx, websocket.MessageText, fmt.Appendf(nil, `{"resize":{"cols":%d,"rows":%d}}`, cols, rows))
		})
	}
	go func() { cancel(forwardInput(ctx, conn, in)) }()
	for {
		_, data, err := conn.Read(ctx)
		if err != nil {
			return exitError(ctx, err)
		}
		if _, err := out.Write(data); err != nil {
			return fmt.Errorf("write console output: %w", err)
		}
	}
}

var errDetached = errors.New("detached")

// exitError converts a read error to the result of AttachTerminal, which is nil for a normal exit.
func exitError(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); errors.Is(cause, errDetached) || errors.Is(cause, context.Canceled) {
		return nil
	}
	if closed, ok := errors.AsType[websocket.CloseError](err); ok {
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

// WatchTerminalSize calls resized with the size of a terminal, initially and whenever it changes,
// until ctx is done. It polls, because Windows has no SIGWINCH.
func WatchTerminalSize(ctx context.Context, fd int, resized func(cols, rows int)) {
	var sent [2]int
	tick := time.Tick(resizeInterval)
	for {
		cols, rows, err := term.GetSize(fd)
		sizeKnown := err == nil && cols > 0 && rows > 0
		if sizeKnown && sent != [2]int{cols, rows} {
			sent = [2]int{cols, rows}
			resized(cols, rows)
		}
		select {
		case <-ctx.Done():
			return
		case <-tick:
		}
	}
}
