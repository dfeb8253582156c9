package daemon

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"strings"
	"testing"
)

func TestLogRedactsPaths(t *testing.T) {
	var out bytes.Buffer
	logger := slog.New(pathRedactor{slog.NewJSONHandler(&out, nil), "/var/my files"})
	for _, c := range []struct {
		err  error
		want string
	}{
		{&fs.PathError{Op: "open", Path: "/var/lib/freehold/metald/vms/web/lock", Err: fs.ErrPermission}, "open lock: permission denied"},
		{&net.OpError{Op: "read", Net: "unix", Source: &net.UnixAddr{Name: "@"}, Addr: &net.UnixAddr{Name: "/base/run/5/qga.sock"}, Err: errors.New("reset")}, "read unix @->qga.sock: reset"},
		{fmt.Errorf("two: %w", errors.Join(errors.New("link /a/b/c /a/d: full"), errors.New("none"))), "two: link c d: full\nnone"},
		{errors.New("open /var/my files/vms/web/lock: full"), "open lock: full"},
		{errors.New("Get https://images.example/a/b: refused"), "Get https://images.example/a/b: refused"},
	} {
		for _, l := range []*slog.Logger{logger, logger.With("error", c.err), logger.WithGroup("g")} {
			out.Reset()
			l.Error("it failed", "vm", "web", "path", "/v1/vms/web", "error", c.err)
			quoted, _ := strings.CutSuffix(strings.ReplaceAll(fmt.Sprintf("%q", c.want), `\u003e`, ">"), "\n")
			logged := strings.ReplaceAll(out.String(), `\u003e`, ">")
			if !strings.Contains(logged, quoted) || strings.Contains(logged, "/base") || strings.Contains(logged, "/var") || !strings.Contains(logged, "/v1/vms/web") {
				t.Errorf("error %q was logged as %s", c.err, logged)
			}
		}
	}
}
