// Package panics converts panics to errors, so that a bug in one task is reported and does not stop
// the process.
package panics

import (
	"errors"
	"fmt"
	"runtime/debug"
)

// Error is a recovered panic.
type Error struct {
	Value any
	// Stack is the stack trace of the goroutine that panicked.
	Stack string
}

func (e *Error) Error() string { return fmt.Sprintf("panic: %v", e.Value) }

// Catch calls f and returns its error, or an [*Error] if it panics.
func Catch(f func() error) (err error) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case *Error:
			err = p
		default:
			err = &Error{Value: p, Stack: string(debug.Stack())}
		}
	}()
	return f()
}

// Guard returns a function that calls f through [Catch], for use with errgroup.
func Guard(f func() error) func() error {
	return func() error { return Catch(f) }
}

// From returns the panic that err wraps, or nil.
func From(err error) *Error {
	p, _ := errors.AsType[*Error](err)
	return p
}

// Resume continues, in the calling goroutine, a panic that was caught in another one. It does
// nothing if err wraps no panic.
func Resume(err error) {
	if p := From(err); p != nil {
		panic(p)
	}
}
