package api

import (
	"errors"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/rest"
)

// Problem maps the errors of package identity for [rest.Config]. It returns nil for other errors.
func Problem(err error) *rest.Problem {
	var (
		wrong   *identity.WrongPasswordError
		limited *identity.LimitedError
		refused *identity.RefusedError
	)
	switch {
	case errors.As(err, &wrong):
		p := rest.Unauthorized("%s", wrong)
		p.Subject = wrong.User
		return p
	case errors.As(err, &refused):
		p := rest.Forbidden("%s", refused)
		p.Subject = refused.User
		return p
	case errors.Is(err, identity.ErrLoginCode):
		return rest.Unauthorized("%s", identity.ErrLoginCode)
	case errors.As(err, &limited):
		return rest.TooMany(limited.After, "%s", limited)
	case errors.Is(err, identity.ErrUnauthenticated):
		return unauthenticated()
	case errors.Is(err, identity.ErrLastAdmin):
		return rest.Conflict("%s", err)
	case errors.Is(err, identity.ErrForbidden), errors.Is(err, identity.ErrCurrentPassword), errors.Is(err, identity.ErrSSOToken):
		return rest.Forbidden("%s", err)
	case errors.Is(err, identity.ErrNotSession):
		return rest.BadRequest("%s", err)
	}
	return nil
}

func unauthenticated() *rest.Problem {
	return rest.Unauthorized("log in first: the credential is missing, expired or revoked")
}
