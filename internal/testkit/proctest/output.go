package proctest

import (
	"fmt"
	"os"
	"strings"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	// loggedBytes is how much of each output stream a failed test logs.
	loggedBytes = 12000
	// linePollInterval is short and does not back off, because crash tests and benchmarks act as soon
	// as a line is printed.
	linePollInterval = time.Millisecond
)

// Tail returns the last n bytes of text, or all of it if it is shorter.
func Tail(text string, n int) string { return text[max(0, len(text)-n):] }

// Output returns the standard output so far, followed by the standard error so far.
func (p *Process) Output() string { return p.read(p.stdoutPath) + p.read(p.stderrPath) }

// AwaitOutput waits until [Process.Output] contains text. It ends the test if the process exits
// without printing it.
func (p *Process) AwaitOutput(text string) {
	p.t.Helper()
	wait.Until(p.t, fmt.Sprintf("%s prints %q", p.name(), text), func() (string, bool) {
		exited := !p.Running()
		found := strings.Contains(p.Output(), text)
		if exited && !found {
			p.t.Fatalf("%s ended (%s) before it printed %q", p.name(), p.cmd.ProcessState, text)
		}
		return "running", found
	})
}

// ReadyLine waits for the first line of standard output, which Freehold's daemons print when they
// are ready. It ends the test if the process exits without one.
func (p *Process) ReadyLine() string {
	p.t.Helper()
	return p.lineAt(0)
}

// ReadyField returns the value of "name=value" in the ready line, up to the next space. It ends the
// test if there is no such field.
func (p *Process) ReadyField(name string) string {
	p.t.Helper()
	line := p.ReadyLine()
	for field := range strings.FieldsSeq(line) {
		if value, ok := strings.CutPrefix(field, name+"="); ok {
			return value
		}
	}
	p.t.Fatalf("the ready line of %s has no field %q: %s", p.name(), name, line)
	return ""
}

// NextLine waits for the next line of standard output, starting with the first. It ends the test if
// the process exits without printing another.
func (p *Process) NextLine() string {
	p.t.Helper()
	line := p.lineAt(p.consumed)
	p.consumed += len(line) + len("\n")
	return line
}

// lineAt waits for the line of standard output that starts at offset.
func (p *Process) lineAt(offset int) string {
	p.t.Helper()
	start := time.Now()
	for {
		// Check these before reading, so that a line printed at the last moment still counts.
		exited := !p.Running()
		timedOut := time.Since(start) > wait.Timeout
		line, _, complete := strings.Cut(p.read(p.stdoutPath)[offset:], "\n")
		switch {
		case complete:
			return line
		case exited:
			p.t.Fatalf("%s ended (%s) before it printed the expected line", p.name(), p.cmd.ProcessState)
		case timedOut:
			p.t.Fatalf("timed out after %s waiting for a line from %s", wait.Timeout, p.name())
		}
		<-time.After(linePollInterval)
	}
}

func (p *Process) read(path string) string {
	data, err := os.ReadFile(path)
	if err != nil {
		p.owner.t.Errorf("read the output of %s: %v", p.name(), err)
	}
	return string(data)
}

func (p *Process) logOutput() {
	output := Tail(p.read(p.stdoutPath), loggedBytes) + Tail(p.read(p.stderrPath), loggedBytes)
	if output != "" {
		p.owner.t.Logf("output of %s:\n%s", p.cmd, output)
	}
}
