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
	// baseDir is replaced before hostPath is applied, because it may contain characters, such as
	// spaces, that hostPath does not match.
	baseDir string
}

// hostPath matches an absolute path that is not part of a URL. Group 1 is the delimiter before the
// path, if any, and group 2 is the base name.
var hostPath = regexp.MustCompile(`(^|[\s"'(=>])(?:/[^\s/:"')]+)+/([^\s/:"')]+)`)

func (p pathRedactor) Handle(ctx context.Context, r slog.Record) error {
	clean := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	r.Attrs(func(a slog.Attr) bool {
		clean.AddAttrs(p.redact(a))
		return true
	})
	return p.Handler.Handle(ctx, clean)
}

func (p pathRedactor) WithAttrs(attrs []slog.Attr) slog.Handler {
	clean := make([]slog.Attr, len(attrs))
	for i, a := range attrs {
		clean[i] = p.redact(a)
	}
	return pathRedactor{p.Handler.WithAttrs(clean), p.baseDir}
}

func (p pathRedactor) WithGroup(name string) slog.Handler {
	return pathRedactor{p.Handler.WithGroup(name), p.baseDir}
}

func (p pathRedactor) redact(a slog.Attr) slog.Attr {
	if err, ok := a.Value.Any().(error); ok && err != nil {
		return slog.String(a.Key, redactPaths(err.Error(), p.baseDir))
	}
	return a
}

// redactPaths shortens the file paths in text to their base names.
func redactPaths(text, baseDir string) string {
	if baseDir != "" {
		text = strings.ReplaceAll(text, baseDir+"/", "/base/")
	}
	return hostPath.ReplaceAllString(text, "$1$2")
}
