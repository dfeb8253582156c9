package cloud

import (
	"errors"
	"fmt"
)

// ErrRefused matches the errors of operations that the current state does not allow. Create them
// with [Refusedf].
var ErrRefused = errors.New("refused")

// Refusedf is like [fmt.Errorf], but the result also matches [ErrRefused]. The message is shown to
// the user as is, so it should give the reason and the remedy.
func Refusedf(format string, args ...any) error {
	return refusedError{fmt.Errorf(format, args...)}
}

type refusedError struct{ error }

func (e refusedError) Unwrap() []error { return []error{ErrRefused, e.error} }
