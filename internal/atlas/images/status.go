package images

import (
	"errors"
	"fmt"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/download"
)

// Reasons of the Ready and Stalled conditions.
const (
	reasonStored         = "Stored"
	reasonPending        = "Pending"
	reasonAwaitingUpload = "AwaitingUpload"
	reasonDownloading    = "Downloading"
	reasonRetrying       = "Retrying"
	reasonFailed         = "Failed"
	reasonBlobMissing    = "BlobMissing"
)

// setState sets the Ready and Stalled conditions, which both follow from the reason.
func setState(r *meta.Readiness, reason, message string) {
	task.SetState(r, reason == reasonStored, reason == reasonFailed || reason == reasonBlobMissing, reason, message)
}

func isStalled(r meta.Readiness) bool { return atlas.IsTrue(r, meta.ConditionStalled) }

// permanentError is a failure that a retry would repeat.
type permanentError struct{ error }

func (e permanentError) Unwrap() error { return e.error }

func permanentf(format string, args ...any) error { return permanentError{fmt.Errorf(format, args...)} }

func isPermanent(err error) bool {
	return errors.As(err, new(permanentError)) || download.IsPermanent(err)
}
