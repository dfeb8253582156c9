package tofu

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/hashicorp/go-plugin"
	"golang.org/x/sys/unix"
)

// exitChanges is the exit code of "plan -detailed-exitcode" for a non-empty plan.
const exitChanges = 2

// maxLine is the longest line of output that can be parsed, in bytes.
const maxLine = 4 << 20

// tofu runs a tofu command, logs its redacted output and calls each for every JSON line. If the
// command fails, the error is a failedError with the first diagnostic.
func (s *supervisor) tofu(ctx context.Context, each func(line), args ...string) (code int, err error) {
	const maxUnparsed = 8 << 10
	var first *Failure
	var unparsed bytes.Buffer // output that is not JSON, reported if there is no diagnostic
	code, err = s.command(ctx, args, func(stdout io.Reader) error {
		scan := bufio.NewScanner(stdout)
		scan.Buffer(make([]byte, 64<<10), maxLine)
		for scan.Scan() {
			_, _ = s.log.Write(append(s.redact.line(scan.Bytes()), '\n'))
			l, ok := parseLine(scan.Bytes())
			if !ok {
				if unparsed.Len() < maxUnparsed {
					unparsed.Write(append(scan.Bytes(), '\n'))
				}
				continue
			}
			if d := l.Diagnostic; d != nil && d.Severity == "error" && first == nil {
				first = s.failure(d.Address, d.Summary, d.Detail)
			}
			if each != nil {
				each(l)
			}
		}
		_, err := io.Copy(io.Discard, stdout)
		return errors.Join(scan.Err(), err)
	})
	if err != nil {
		if first == nil {
			first = s.failure("", fmt.Sprintf("tofu %s failed", args[0]), plainText(unparsed.String())+" "+plainText(err.Error()))
			first.NotStarted = errors.Is(err, errNotStarted)
		}
		return code, failedError{first}
	}
	return code, nil
}

// capture runs a tofu command and returns its output without logging it.
func (s *supervisor) capture(ctx context.Context, args ...string) ([]byte, error) {
	var out []byte
	_, err := s.command(ctx, args, func(stdout io.Reader) (err error) {
		out, err = io.ReadAll(stdout)
		return err
	})
	if err != nil {
		return nil, failedError{s.failure("", fmt.Sprintf("tofu %s failed", args[0]), plainText(err.Error()))}
	}
	return out, nil
}

// command runs tofu in its own process group, so that its children can be killed with it. tofu
// inherits the directory lock, which therefore stays held even if this process dies.
//
// Output goes to in-memory files, not pipes: a tofu that outlives this process still has to save
// its state, and writing to a broken pipe would kill it.
func (s *supervisor) command(ctx context.Context, args []string, read func(io.Reader) error) (code int, err error) {
	cmd := exec.CommandContext(context.WithoutCancel(ctx), s.req.Tofu, args...)
	cmd.Dir = s.dir.work()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Env = environment{
		CLIConfig: rcFile(s.req.Template), Backend: s.proxy.url, Username: "run", Password: s.proxy.password,
		Passphrase: s.req.Passphrase, Reattach: s.servers.reattach,
	}.list()
	cmd.Env = append(cmd.Env, plugin.EnvUnixSocketDir+"=../"+socketDir)
	stdout, err := memoryFile("stdout")
	if err != nil {
		return 0, err
	}
	defer stdout.Close() //nolint:errcheck // in-memory file
	stderr, err := memoryFile("stderr")
	if err != nil {
		return 0, err
	}
	defer stderr.Close() //nolint:errcheck // in-memory file
	cmd.Stdout = stdout
	cmd.Stderr = stderr
	cmd.ExtraFiles = []*os.File{s.lock}
	if err := s.start(cmd); err != nil {
		return 0, err
	}
	exited := make(chan struct{})
	result := make(chan error, 1)
	go func() { result <- read(&followReader{file: stdout, done: exited}) }()
	err = cmd.Wait()
	s.mu.Lock()
	s.tofuPID = 0
	s.mu.Unlock()
	close(exited)
	readErr := <-result
	s.proxy.unlock()
	code = cmd.ProcessState.ExitCode()
	if err != nil && code == exitChanges && args[0] == "plan" {
		err = nil
	}
	if err != nil {
		return code, fmt.Errorf("%w: %s", err, strings.TrimSpace(lastBytes(stderr, 16<<10)))
	}
	return code, readErr
}

// followReader reads a growing file. It returns io.EOF only after done is closed.
type followReader struct {
	file   io.ReaderAt
	done   <-chan struct{}
	offset int64
}

func (r *followReader) Read(p []byte) (int, error) {
	last := false
	for {
		n, err := r.file.ReadAt(p, r.offset)
		r.offset += int64(n)
		if n > 0 {
			return n, nil
		}
		if last || !errors.Is(err, io.EOF) {
			return 0, err
		}
		select {
		case <-r.done:
			last = true // Read once more, for data that was written just before done was closed.
		case <-time.After(pollInterval):
		}
	}
}

// memoryFile returns an anonymous file that is never written to disk.
func memoryFile(name string) (*os.File, error) {
	fd, err := unix.MemfdCreate(name, unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create in-memory file: %w", err)
	}
	return os.NewFile(uintptr(fd), name), nil
}

// lastBytes returns up to limit bytes from the end of f.
func lastBytes(f *os.File, limit int64) string {
	info, err := f.Stat()
	if err != nil {
		return ""
	}
	from := max(info.Size()-limit, 0)
	raw, _ := io.ReadAll(io.NewSectionReader(f, from, limit))
	return string(raw)
}

var errNotStarted = errors.New("cannot start")

// start starts tofu unless the run has been stopped.
func (s *supervisor) start(cmd *exec.Cmd) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopped != "" {
		return errors.New("the run was stopped")
	}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("%w: %w", errNotStarted, err)
	}
	s.tofuPID = cmd.Process.Pid
	return nil
}

func (s *supervisor) failure(address, summary, detail string) *Failure {
	s.mu.Lock()
	phase := s.progress.Phase
	s.mu.Unlock()
	f := newFailure(summary, detail)
	f.Phase = phase
	f.Address = address
	f.Summary = s.redact.text(f.Summary)
	f.Detail = s.redact.text(f.Detail)
	return f
}

// newFailure converts a diagnostic to a Failure.
func newFailure(summary, detail string) *Failure {
	f := &Failure{Summary: plainText(summary), Detail: plainText(detail)}
	if wrongPassphrase(summary + " " + detail) {
		f.WrongPassphrase = true
		f.Summary = "The stored state cannot be decrypted with this tenant's key"
		f.Detail = "the key or the state was replaced; restore root.key and the database from the same backup"
	}
	return f
}

// wrongPassphrase reports whether text is an OpenTofu decryption error.
func wrongPassphrase(text string) bool {
	return strings.Contains(text, "decryption failed") || strings.Contains(text, "message authentication failed")
}

var ansi = regexp.MustCompile("\x1b\\[[0-9;]*m")

// plainText joins a message into one line, strips box drawing and colors, and truncates it.
func plainText(s string) string {
	s = ansi.ReplaceAllString(s, "")
	s = strings.NewReplacer("│", " ", "╷", " ", "╵", " ").Replace(s)
	return truncate(strings.Join(strings.Fields(s), " "), 2000)
}

func truncate(s string, maxBytes int) string {
	if len(s) <= maxBytes {
		return s
	}
	return strings.ToValidUTF8(s[:maxBytes], "") + "…"
}
