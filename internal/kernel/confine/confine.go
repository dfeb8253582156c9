// Package confine evaluates untrusted input in a child process that has limited memory and time, and
// can open neither files nor sockets. The parent calls [Run], and the child calls [Self].
package confine

import (
	"fmt"
	"time"
)

// Limits bound the cost of one child process.
type Limits struct {
	// MemoryMiB is in addition to what the process uses when it starts. It includes the stack.
	MemoryMiB, StackMiB int
	// CPU is rounded down to whole seconds. Time is the elapsed time.
	CPU, Time time.Duration
}

// LimitError means that the input made the child exceed a limit.
type LimitError struct{ Limit, Value string }

func (e *LimitError) Error() string {
	return fmt.Sprintf("exceeds the %s limit of %s", e.Limit, e.Value)
}

// CrashError means that the input crashed the child. Cause is the first line of the crash report.
type CrashError struct{ Cause string }

func (e *CrashError) Error() string { return fmt.Sprintf("crashed: %.200s", e.Cause) }
