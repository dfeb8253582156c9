package confine

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"strings"
	"syscall"
)

// maxStderr fits the part of a crash report that names the cause.
const maxStderr = 4 << 10

// outOfMemory matches the ways in which the Go runtime reports a failed allocation.
var outOfMemory = regexp.MustCompile(`out of memory|cannot allocate memory|pthread_create failed`)

// Run runs a command that calls [Self] with the same limits, and returns its output. A failure that
// the input caused is a [*LimitError] or a [*CrashError].
func Run(ctx context.Context, command []string, limits Limits, input io.Reader, maxOutputMiB int) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, limits.Time)
	defer cancel()
	stdout := &prefixWriter{limit: maxOutputMiB << 20}
	stderr := &prefixWriter{limit: maxStderr}
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Args[0] = os.Args[0] // for ps
	cmd.Env, cmd.Dir = []string{}, "/"
	cmd.Stdin = input
	cmd.Stdout = stdout
	cmd.Stderr = stderr
	// In its own session, the child does not receive a terminal's interrupt. Where the kernel divides
	// the CPUs among sessions, it also keeps its share when the parent's session is busy.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setsid: true}
	// The kernel sends Pdeathsig when the starting thread exits, so keep that thread.
	runtime.LockOSThread()
	err := cmd.Run()
	runtime.UnlockOSThread()

	state := cmd.ProcessState
	report := string(stderr.data)
	cause, _, _ := strings.Cut(report, "\n")
	result, started := bytes.CutPrefix(stdout.data, []byte(startedMarker))
	switch {
	case state == nil:
		return nil, err
	case !started && ctx.Err() != nil:
		return nil, fmt.Errorf("process did not start within %s", limits.Time)
	case !started || state.ExitCode() == ExitFailure:
		return nil, fmt.Errorf("%s: %q", state, cause)
	case stdout.truncated:
		return nil, &LimitError{"output", fmt.Sprintf("%d MiB", maxOutputMiB)}
	case state.Success():
		return result, nil
	case strings.Contains(report, "stack overflow"):
		return nil, &LimitError{"stack", fmt.Sprintf("%d MiB", limits.StackMiB)}
	case outOfMemory.MatchString(report):
		return nil, &LimitError{"memory", fmt.Sprintf("%d MiB", limits.MemoryMiB)}
	case ctx.Err() != nil:
		return nil, &LimitError{"time", limits.Time.String()}
	case state.Exited():
		return nil, &CrashError{cause}
	case state.UserTime()+state.SystemTime() > limits.CPU/2:
		// RLIMIT_CPU sends SIGKILL. The kernel counts ticks for it, so the reported CPU time can be
		// below the limit. More than half of the limit counts as having reached it.
		return nil, &LimitError{"CPU time", limits.CPU.String()}
	}
	return nil, err // killed by another process
}

// prefixWriter keeps the first limit bytes and discards the rest.
type prefixWriter struct {
	limit     int
	data      []byte
	truncated bool
}

func (w *prefixWriter) Write(p []byte) (int, error) {
	n := min(len(p), w.limit-len(w.data))
	w.data = append(w.data, p[:n]...)
	w.truncated = w.truncated || n < len(p)
	return len(p), nil
}
