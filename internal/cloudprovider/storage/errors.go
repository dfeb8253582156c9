package storage

import (
	"cmp"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// atlasError has a message from Atlas, which may name what belongs to others. The tenant sees only its status.
type atlasError struct {
	code                     codes.Code
	subject, public, private string
}

func (e *atlasError) Error() string { return e.subject + ": " + e.private }

// GRPCStatus is called by package status.
func (e *atlasError) GRPCStatus() *status.Status { return status.New(e.code, e.subject+": "+e.public) }

// forOperator returns the complete message of an error of the driver.
func forOperator(err error) string {
	if detailed, ok := errors.AsType[*atlasError](err); ok {
		return detailed.Error()
	}
	return status.Convert(err).Message()
}

// pending returns the error that says what v waits for.
func pending(v *atlas.Volume) error {
	const waiting = "waiting for its host"
	ready := atlas.ReadyCondition(v.Status.Readiness)
	err := &atlasError{code: codes.Unavailable, subject: "volume " + v.Name, public: waiting, private: cmp.Or(ready.Message, waiting)}
	if ready.Status == meta.ConditionFalse {
		err.public = "not ready: " + ready.Reason
	}
	if isStalled(v) {
		err.code = codes.FailedPrecondition
	}
	return err
}

func isStalled(v *atlas.Volume) bool { return atlas.IsTrue(v.Status.Readiness, meta.ConditionStalled) }

// writeError converts a refused write to a status. Other errors have no code, and are not shown to the tenant.
func writeError(operation string, err error) error {
	if errors.Is(err, store.ErrConflict) {
		return status.Errorf(codes.Unavailable, "%s: waiting for another change", operation)
	}
	if _, refused := errors.AsType[*rest.Problem](err); refused {
		return &atlasError{code: codes.FailedPrecondition, subject: operation, public: "refused; an operator can see why in the tenant's conditions", private: err.Error()}
	}
	return fmt.Errorf("%s: %w", operation, err)
}
