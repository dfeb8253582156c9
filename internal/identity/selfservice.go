package identity

import (
	"context"
	"errors"
	"net/netip"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// ChangePassword sets the password of the caller in ctx and ends the caller's other sessions. It
// returns [ErrCurrentPassword] if current is wrong. That counts as a failed login, so it may also
// return a [*LimitedError].
func (s *Service) ChangePassword(ctx context.Context, current, password string, from netip.Addr) error {
	switch path := field.NewPath("newPassword"); {
	case FromContext(ctx).SSO:
		return resource.Invalid(field.Forbidden(path, ssoHasNoPassword))
	case password == "":
		return resource.Invalid(field.Required(path, ""))
	case len(password) > maxPasswordBytes:
		return resource.Invalid(field.TooLong(path, "", maxPasswordBytes))
	}
	checked, err := s.authenticate(ctx, FromContext(ctx).User, current, from)
	if errors.Is(err, ErrUnauthenticated) {
		return ErrCurrentPassword
	}
	if err != nil {
		return err
	}
	hash, err := s.hashPassword(ctx, password)
	if err != nil {
		return err
	}
	defer s.invalidate()
	return s.config.Store.Update(ctx, func(tx store.Tx) error {
		user, err := Users.Get(tx, checked.Name)
		if err != nil {
			return err
		}
		// An administrator may have reset the password since it was checked.
		if user.UID != FromContext(ctx).UID || user.Spec.PasswordHash != checked.Spec.PasswordHash {
			return ErrCurrentPassword
		}
		user.Spec.PasswordHash = string(hash)
		if err := Users.Update(tx, user); err != nil {
			return err
		}
		return endOtherSessions(ctx, tx, user.Name)
	})
}

// requireOwner is like [requireAdmin], but also admits the named user if their credential still exists.
func requireOwner(ctx context.Context, r store.Reader, user string) error {
	p := FromContext(ctx)
	if p == nil || p.User != user {
		return requireAdmin(ctx, r)
	}
	spec, err := credential(r, p.Kind, p.TokenID)
	userReplaced := err == nil && spec.UserUID != p.UID
	if errors.Is(err, store.ErrNotFound) || userReplaced {
		return ErrUnauthenticated
	}
	return err
}
