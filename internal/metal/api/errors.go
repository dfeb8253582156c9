package api

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"syscall"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/export"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// envelope builds the body of an error response.
func envelope(ctx context.Context, p *rest.Problem) any {
	return &metalv1.Failure{Error: metalv1.FailureDetail{
		Code: errorCode(p), Message: p.Message, Retryable: retryable(p.Status),
		RequestID: rest.RequestID(ctx), OperationID: rest.ClientOperationID(ctx),
	}}
}

// retryable reports whether repeating a request could change its result.
func retryable(status int) bool {
	switch status {
	case http.StatusTooManyRequests, http.StatusInternalServerError, http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		return true
	}
	return false
}

// errorCode returns a problem's Metal error code. Problems from package rest have a CamelCase
// reason instead, so their code derives from the status.
func errorCode(p *rest.Problem) string {
	isMetalCode := p.Reason != "" && p.Reason[0] >= 'a' && p.Reason[0] <= 'z'
	if isMetalCode {
		return p.Reason
	}
	switch p.Status {
	case http.StatusUnauthorized:
		return metalv1.CodeUnauthorized
	case http.StatusForbidden:
		return metalv1.CodeForbidden
	case http.StatusNotFound:
		return metalv1.CodeNotFound
	case http.StatusConflict:
		return metalv1.CodeConflict
	case http.StatusNotImplemented:
		return metalv1.CodeNotImplemented
	case http.StatusServiceUnavailable:
		return metalv1.CodeUnavailable
	}
	if p.Status >= 500 {
		return metalv1.CodeInternal
	}
	return metalv1.CodeInvalidRequest
}

const diskFullMessage = "the host's disk is full; free space or inodes on the host, or delete one of its virtual machines, and try again"

// domainErrors maps domain errors to responses. An empty message means that the error's own text is
// safe to return.
var domainErrors = []struct {
	err     error
	status  int
	code    string
	message string
}{
	{vm.ErrNotFound, http.StatusNotFound, metalv1.CodeNotFound, "virtual machine not found"},
	{vm.ErrVolumeNotFound, http.StatusNotFound, metalv1.CodeNotFound, "volume not found"},
	{vm.ErrVolumeUnusable, http.StatusConflict, metalv1.CodeConflict, ""},
	{snapshot.ErrNotFound, http.StatusNotFound, metalv1.CodeNotFound, "snapshot not found"},
	{export.ErrNotFound, http.StatusNotFound, metalv1.CodeNotFound, ""},
	{migration.ErrNotFound, http.StatusNotFound, metalv1.CodeNotFound, "migration not found on this host"},
	{migration.ErrForbidden, http.StatusForbidden, metalv1.CodeForbidden, "the migration belongs to another destination host"},
	{migration.ErrPending, http.StatusServiceUnavailable, metalv1.CodeUnavailable, ""},
	{vm.ErrInsufficientCapacity, http.StatusConflict, metalv1.CodeInsufficientCapacity, "the host has insufficient capacity for the increase"},
	{image.ErrConflict, http.StatusConflict, metalv1.CodeImageContentConflict, "the image ref already exists with different content; use a new ref"},
	{vm.ErrConflict, http.StatusConflict, metalv1.CodeConflict, "the request conflicts with the state of the virtual machine"},
	{snapshot.ErrInUse, http.StatusConflict, metalv1.CodeConflict, "the snapshot is in use; wait for its upload to finish"},
	{image.ErrIntegrity, http.StatusUnprocessableEntity, metalv1.CodeImageIntegrityFailed, "the image failed its integrity check"},
	{image.ErrShuttingDown, http.StatusServiceUnavailable, metalv1.CodeUnavailable, "the host daemon is shutting down; try again"},
	{vm.ErrStorageUnavailable, http.StatusServiceUnavailable, metalv1.CodeUnavailable, ""},
	{network.ErrUplinkDown, http.StatusServiceUnavailable, metalv1.CodeUnavailable, network.ErrUplinkDown.Error()},
	{network.ErrInvalidPeers, http.StatusBadRequest, metalv1.CodeInvalidRequest, ""},
	{extent.ErrMalformed, http.StatusBadRequest, metalv1.CodeInvalidRequest, ""},
	{snapshot.ErrInvalidUpload, http.StatusBadRequest, metalv1.CodeInvalidRequest, ""},
	{snapshot.ErrNotImplemented, http.StatusNotImplemented, metalv1.CodeNotImplemented, "memory snapshots are not implemented; omit the memory field"},
	{token.ErrUnauthorized, http.StatusUnauthorized, metalv1.CodeUnauthorized,
		"the console token is missing, malformed, expired, already used or not signed by a trusted key; request a new one"},
	{token.ErrForbidden, http.StatusForbidden, metalv1.CodeForbidden, "the console token was issued for a different virtual machine or mode"},
	{token.ErrInvalidKeys, http.StatusBadRequest, metalv1.CodeInvalidRequest, ""},
	{token.ErrKeyConflict, http.StatusConflict, metalv1.CodeConflict, "a key ID is already in use for a different key; use a new ID"},
	// Package rest would describe these as faults of the server.
	{store.ErrFull, http.StatusServiceUnavailable, metalv1.CodeUnavailable, diskFullMessage},
	{syscall.ENOSPC, http.StatusServiceUnavailable, metalv1.CodeUnavailable, diskFullMessage},
	{syscall.EDQUOT, http.StatusServiceUnavailable, metalv1.CodeUnavailable, diskFullMessage},
	{syscall.EROFS, http.StatusServiceUnavailable, metalv1.CodeUnavailable, "the host's disk is read-only; check the host's kernel log"},
	{store.ErrClosed, http.StatusServiceUnavailable, metalv1.CodeUnavailable, "the host daemon is shutting down; try again"},
}

// problemOf maps a domain error to a response. It returns nil for other errors, which package rest
// handles.
func problemOf(err error) *rest.Problem {
	if invalid, ok := errors.AsType[*vm.InvalidError](err); ok {
		return invalidProblem(invalid.Errors)
	}
	var rejected *vm.RejectedError
	for _, e := range domainErrors {
		if errors.Is(err, e.err) {
			message := e.message
			switch {
			case errors.As(err, &rejected):
				message = rejected.Message
			case message == "":
				message = err.Error()
			}
			return &rest.Problem{Status: e.status, Reason: e.code, Message: message}
		}
	}
	return nil
}

// invalidProblem lists the invalid fields, with status 413 if guest data is too large.
func invalidProblem(errs field.ErrorList) *rest.Problem {
	causes := make([]rest.Cause, len(errs))
	for i, f := range errs {
		causes[i] = rest.Cause{Field: f.Field, Message: f.ErrorBody()}
	}
	p := rest.Invalid(causes...)
	if slices.ContainsFunc(errs, isOversize) {
		p.Status = http.StatusRequestEntityTooLarge
	}
	p.Reason = metalv1.CodeInvalidRequest
	return p
}

// isOversize reports whether f is a size limit violation in user data, metadata or SSH keys.
func isOversize(f *field.Error) bool {
	if f.Type != field.ErrorTypeTooLong && f.Type != field.ErrorTypeTooMany {
		return false
	}
	return slices.ContainsFunc([]string{"user_data", "metadata", "ssh_keys"}, func(name string) bool {
		return strings.HasPrefix(f.Field, name)
	})
}
