// Package process is the engine that runs an arbitrary command as a stream.
package process

import (
	"fmt"
	"maps"
	"math"
	"path"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/strict"
	"freehold.dev/freehold/internal/agent/secrets"
)

// Restart is a restart policy.
type Restart string

// The restart policies.
const (
	RestartAlways    Restart = "always"
	RestartOnFailure Restart = "on-failure"
	RestartNever     Restart = "never"
)

// Content is the config of a process stream.
type Content struct {
	// Command is a path, or a name to look up in PATH.
	Command string   `yaml:"command"`
	Args    []string `yaml:"args"`
	// Env is added to the base environment. Values may contain ${secret:name}.
	Env     map[string]string `yaml:"env"`
	Workdir string            `yaml:"workdir"`
	// StopSignal is a name such as SIGINT. It is sent to the process group.
	StopSignal Signal `yaml:"stop_signal"`
	// StopTimeout is how long the program may take to stop before it is killed.
	StopTimeout Duration `yaml:"stop_timeout"`
	Restart     Restart  `yaml:"restart"`
	// ReadyAfter is how long the program has to run before it counts as running.
	ReadyAfter Duration `yaml:"ready_after"`
	Limits     Limits   `yaml:"limits"`
}

// Limits are the requested resource limits. The node's limits cap them.
type Limits struct {
	CPU    CPU    `yaml:"cpu"`
	Memory Memory `yaml:"memory"`
}

// Engine converts l for an [engine.Spec].
func (l Limits) Engine() engine.Limits {
	return engine.Limits{CPUMillicores: int(l.CPU), MemoryMiB: int(l.Memory)}
}

// CPU is a CPU limit in millicores.
type CPU int

// UnmarshalText parses values such as "500m" and "1.5".
func (c *CPU) UnmarshalText(text []byte) error {
	s := string(text)
	scale := 1000.0
	if milli, ok := strings.CutSuffix(s, "m"); ok {
		s, scale = milli, 1
	}
	n, err := strconv.ParseFloat(s, 64)
	if err != nil || math.IsNaN(n) || n*scale < 10 || n*scale > 1e6 {
		return fmt.Errorf("invalid CPU quantity %q: use a value from 10m to 1000, such as 500m or 1.5", text)
	}
	*c = CPU(math.Ceil(n * scale))
	return nil
}

// Memory is a memory limit in MiB.
type Memory int

const (
	minMemoryMiB = 4
	maxMemoryMiB = 1 << 24
)

// UnmarshalText parses values such as "256Mi" and "2Gi".
func (m *Memory) UnmarshalText(text []byte) error {
	s := string(text)
	scale := 0
	for unit, mib := range map[string]int{"Mi": 1, "MiB": 1, "Gi": 1024, "GiB": 1024} {
		if n, ok := strings.CutSuffix(s, unit); ok {
			s, scale = n, mib
		}
	}
	n, err := strconv.Atoi(s)
	wellFormed := err == nil && scale != 0 && n >= 1
	if !wellFormed || n > maxMemoryMiB/scale || n*scale < minMemoryMiB {
		return fmt.Errorf("invalid memory quantity %q: use a value from 4Mi to 16384Gi, such as 256Mi or 2Gi", text)
	}
	*m = Memory(n * scale)
	return nil
}

// Duration is a time.Duration that, unlike in the YAML library, may be written as a bare 0.
type Duration time.Duration

// UnmarshalText parses values such as "5s" and "1m30s".
func (d *Duration) UnmarshalText(text []byte) error {
	value, err := time.ParseDuration(string(text))
	if err != nil {
		return fmt.Errorf("invalid duration %q: use a value such as 5s or 1m30s", text)
	}
	*d = Duration(value)
	return nil
}

// Signal is a stop signal.
type Signal syscall.Signal

var signals = map[string]syscall.Signal{
	"SIGTERM": syscall.SIGTERM, "SIGINT": syscall.SIGINT, "SIGQUIT": syscall.SIGQUIT, "SIGHUP": syscall.SIGHUP,
	"SIGUSR1": syscall.SIGUSR1, "SIGUSR2": syscall.SIGUSR2, "SIGKILL": syscall.SIGKILL,
}

// UnmarshalText parses a signal name, with or without the SIG prefix.
func (s *Signal) UnmarshalText(text []byte) error {
	bareName := strings.TrimPrefix(strings.ToUpper(string(text)), "SIG")
	value, known := signals["SIG"+bareName]
	if !known {
		return fmt.Errorf("invalid signal %q: must be one of %s", text, strings.Join(slices.Sorted(maps.Keys(signals)), ", "))
	}
	*s = Signal(value)
	return nil
}

const (
	maxStopTimeout = Duration(time.Hour)
	maxReadyAfter  = Duration(time.Hour)
	defaultReady   = Duration(time.Second)
)

// Parse decodes and validates a config and applies defaults. It does no I/O.
func Parse(content string) (Content, []hubv1.Lint) {
	c := Content{
		StopSignal: Signal(syscall.SIGTERM), StopTimeout: Duration(engine.StopGrace),
		Restart: RestartAlways, ReadyAfter: defaultReady,
	}
	doc, lints := strict.Decode(content, &c)
	if len(lints) > 0 {
		return c, lints
	}
	report := func(message string, path ...string) { lints = append(lints, doc.LintAt(message, path...)) }
	if c.Command == "" {
		report("command is missing", "command")
	}
	if c.Workdir != "" && !path.IsAbs(c.Workdir) {
		report("workdir must be an absolute path", "workdir")
	}
	if !slices.Contains([]Restart{RestartAlways, RestartOnFailure, RestartNever}, c.Restart) {
		report(fmt.Sprintf("restart must be always, on-failure or never, not %q", c.Restart), "restart")
	}
	if c.StopTimeout <= 0 || c.StopTimeout > maxStopTimeout {
		report("stop_timeout must be more than 0 and at most 1h", "stop_timeout")
	}
	if c.ReadyAfter < 0 || c.ReadyAfter > maxReadyAfter {
		report("ready_after must be between 0 and 1h", "ready_after")
	}
	return c, append(lints, c.lintStrings(doc)...)
}

// lintStrings checks that the strings are valid for exec and do not expose secrets.
func (c *Content) lintStrings(doc *strict.Document) []hubv1.Lint {
	var lints []hubv1.Lint
	// visible checks a string that other users of the machine could see.
	visible := func(text string, at ...string) {
		switch {
		case strings.ContainsRune(text, 0):
			lints = append(lints, doc.LintAt("must not contain a NUL byte", at...))
		case secrets.HasReference(text):
			lints = append(lints, doc.LintAt("a secret here would be visible to all users of the machine: use env instead", at...))
		}
	}
	visible(c.Command, "command")
	visible(c.Workdir, "workdir")
	for i, arg := range c.Args {
		visible(arg, "args", strconv.Itoa(i))
	}
	for _, name := range slices.Sorted(maps.Keys(c.Env)) {
		value := c.Env[name]
		switch {
		case name == "" || strings.ContainsAny(name, "=\x00"):
			lints = append(lints, doc.LintAt(fmt.Sprintf("invalid variable name %q", name), "env", name))
		case strings.HasPrefix(name, "FREEHOLD_"):
			lints = append(lints, doc.LintAt("the FREEHOLD_ prefix is reserved for the agent", "env", name))
		case strings.ContainsRune(value, 0):
			lints = append(lints, doc.LintAt("must not contain a NUL byte", "env", name))
		default:
			if err := secrets.CheckReferences(value); err != nil {
				lints = append(lints, doc.LintAt(err.Error(), "env", name))
			}
		}
	}
	return lints
}

// Lint returns the errors in a config.
func Lint(content string) []hubv1.Lint {
	_, lints := Parse(content)
	return lints
}
