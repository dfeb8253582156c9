package daemon

import (
	"context"
	"log/slog"
	"regexp"
	"strings"
)

// pathRedactor shortens the file paths in logged errors to their base names, because logs are
// shipped off the host.
type pathRedactor struct {
	slog.Handler
	// baseDir may contain characters that would end a match of hostPath.
	baseDir string
}

// hostPath matches an absolute path that is not part of a URL.
var hostPath = regexp.MustCompile(`(^|[\s"'(=>])(?:/[^\s/:"')]+)+/([^\s/:"')]+)`)

func (d pathRedactor) Handle(ctx context.Context, r slog.Record) error {
	clean := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	r.Attrs(func(a slog.Attr) bool {
		clean.AddAttrs(d.redact(a))
		return true
	})
	return d.Handler.Handle(ctx, clean)
}

func (d pathRedactor) WithAttrs(attrs []slog.Attr) slog.Handler {
	clean := make([]slog.Attr, len(attrs))
	for i, a := range attrs {
		clean[i] = d.redact(a)
	}
	return pathRedactor{d.Handler.WithAttrs(clean), d.baseDir}
}

func (d pathRedactor) WithGroup(name string) slog.Handler {
	return pathRedactor{d.Handler.WithGroup(name), d.baseDir}
}

func (d pathRedactor) redact(a slog.Attr) slog.Attr {
	if err, ok := a.Value.Any().(error); ok && err != nil {
		text := err.Error()
		if d.baseDir != "" {
			text = strings.ReplaceAll(text, d.baseDir+"/", "/base/")
		}
		return slog.String(a.Key, hostPath.ReplaceAllString(text, "$1$2"))
	}
	return a
}
