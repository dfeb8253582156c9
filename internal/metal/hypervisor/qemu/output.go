package qemu

import (
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"unicode"

	"freehold.dev/freehold/internal/metal/vm"
)

// Limits of the part of QEMU's log that explains a failure.
const (
	tailBytes    = 8 << 10
	tailLines    = 6
	maxLineBytes = 200
)

var (
	programPrefix = regexp.MustCompile(`^\S*qemu\S*: `)
	// A slash within a word is not a path: QEMU names devices like 0000:00:02.0/virtio-net.
	absolutePath = regexp.MustCompile(`(^|[^\w./])/[^\s'",:)]+`)
	hostID       = regexp.MustCompile(`(?i)\b(pid|uid|gid|user|process)([ =])\d+`)
)

// logSize returns the length of a VM's log, or 0 if there is none.
func (h *Hypervisor) logSize(id string) int64 {
	info, err := os.Stat(filepath.Join(h.vmDir(id), logName))
	if err != nil {
		return 0
	}
	return info.Size()
}

// withOutput returns a [*vm.RejectedError] that wraps err and whose message is what QEMU has logged
// from offset on. It returns err if there is no output. The next launch empties the log and a rollback
// deletes it, so a pointer to it would be of no use.
func (h *Hypervisor) withOutput(id string, offset int64, err error) error {
	f, openErr := os.Open(filepath.Join(h.vmDir(id), logName))
	if openErr != nil {
		return err
	}
	defer f.Close()
	start := max(offset, h.logSize(id)-tailBytes)
	raw, _ := io.ReadAll(io.NewSectionReader(f, start, tailBytes)) // a part is better than nothing
	text := string(raw)
	if start > offset {
		_, text, _ = strings.Cut(text, "\n") // may begin within a path
	}
	output := summarizeOutput(text, h.BaseDir)
	if output == "" {
		return err
	}
	return &vm.RejectedError{Err: err, Message: output}
}

// summarizeOutput returns the last lines of a log as one line that is safe to show to clients: it has
// no host paths, process IDs, user IDs or control characters.
func summarizeOutput(log, baseDir string) string {
	log = strings.ReplaceAll(log, baseDir, "/base") // it may contain spaces
	var lines []string
	for line := range strings.Lines(log) {
		line = programPrefix.ReplaceAllString(strings.TrimSpace(line), "")
		line = absolutePath.ReplaceAllString(line, "${1}PATH")
		line = hostID.ReplaceAllString(line, "${1}${2}ID")
		line = strings.ToValidUTF8(line[:min(len(line), maxLineBytes)], "")
		line = strings.Join(strings.FieldsFunc(line, func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) }), " ")
		if line != "" {
			lines = append(lines, line)
		}
	}
	return strings.Join(lines[max(0, len(lines)-tailLines):], "; ")
}
