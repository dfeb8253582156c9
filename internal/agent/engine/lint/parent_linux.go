package lint

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"

	hubv1 "freehold.dev/freehold/api/hub"
)

const (
	// maxResult fits maxLints messages of maxMessage bytes, fully escaped.
	maxResult = 1 << 20
	// maxStderr fits the part of a crash report that names the cause.
	maxStderr = 4 << 10
)

// outOfMemory matches the ways in which the Go runtime reports a failed allocation.
var outOfMemory = regexp.MustCompile(`out of memory|cannot allocate memory|pthread_create failed`)

// runChild lints content in a new process. It returns an error only for failures that the config
// did not cause.
func runChild(ctx context.Context, command []string, j job, content string) ([]hubv1.Lint, error) {
	arg, err := json.Marshal(j)
	if err != nil {
		return nil, fmt.Errorf("encode job: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, j.Limits.Time)
	defer cancel()
	stdout := &prefixWriter{limit: maxResult}
	stderr := &prefixWriter{limit: maxStderr}
	cmd := exec.CommandContext(ctx, command[0], append(slices.Clone(command[1:]), string(arg))...)
	cmd.Args[0] = os.Args[0] // for ps
	cmd.Env, cmd.Dir = []string{}, "/"
	cmd.Stdin = strings.NewReader(content)
	cmd.Stdout = stdout
	cmd.Stderr = stderr
	// In its own process group, the child does not receive a terminal's interrupt.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	// The kernel sends Pdeathsig when the starting thread exits, so keep that thread.
	runtime.LockOSThread()
	err = cmd.Run()
	runtime.UnlockOSThread()

	state := cmd.ProcessState
	report := string(stderr.data)
	cause, _, _ := strings.Cut(report, "\n")
	result, started := bytes.CutPrefix(stdout.data, []byte(startedMarker))
	switch {
	case state == nil:
		return nil, err
	case !started && ctx.Err() != nil:
		return nil, fmt.Errorf("process did not start within %s", j.Limits.Time)
	case !started || state.ExitCode() == exitFailure:
		return nil, fmt.Errorf("%s: %q", state, cause)
	case stdout.truncated:
		return tooComplex("output", "1 MiB"), nil
	case state.Success():
		var lints []hubv1.Lint
		if err := json.Unmarshal(result, &lints); err != nil {
			return nil, fmt.Errorf("decode result: %w", err)
		}
		return lints, nil
	case strings.Contains(report, "stack overflow"):
		return tooComplex("stack", fmt.Sprintf("%d MiB", j.Limits.StackMiB)), nil
	case outOfMemory.MatchString(report):
		return tooComplex("memory", fmt.Sprintf("%d MiB", j.Limits.MemoryMiB)), nil
	case ctx.Err() != nil:
		return tooComplex("time", j.Limits.Time.String()), nil
	case state.Exited():
		return reject("config crashed the linter: %.200s", cause), nil
	case state.UserTime()+state.SystemTime() > j.Limits.CPU/2:
		// RLIMIT_CPU sends SIGKILL. The kernel counts ticks for it, so the reported CPU time can be
		// below the limit. More than half of the limit counts as having reached it.
		return tooComplex("CPU time", j.Limits.CPU.String()), nil
	}
	return nil, err // killed by another process
}

func tooComplex(limit, value string) []hubv1.Lint {
	return reject("config is too complex: validating it exceeds the %s limit of %s", limit, value)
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
