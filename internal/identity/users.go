package identity

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"golang.org/x/crypto/bcrypt"
	"k8s.io/apimachinery/pkg/util/validation/field"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// maxPasswordBytes is the length beyond which bcrypt ignores its input.
	maxPasswordBytes = 72
	// maxBcryptCost limits imported hashes, because each increment doubles the time of a login.
	maxBcryptCost = 15
)

type userChange = resource.Change[identityv1.UserSpec, identityv1.UserStatus]

var userInfo = &resource.Info{
	Kind: "User", Singular: "user", Plural: "users", ShortNames: []string{"u"},
	Description:     "A user is a person or service account with one role.",
	Loss:            "the user's sessions and API tokens are revoked",
	Storage:         Users.Kind,
	Manifests:       meta.ManifestRules{Exported: true},
	ReadRole:        rest.Admin,
	WriteRole:       rest.Admin,
	Verbs:           []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
	NoFinalizers:    true,
	AllowEventsName: true,
	Columns: []meta.Column{
		{Name: "ROLE", JSONPath: "{.spec.role}"},
		{Name: "TOKENS", JSONPath: "{.status.activeTokens}"},
		{Name: "LAST-LOGIN", JSONPath: "{.status.lastLogin}", Format: meta.FormatTime, Default: "never"},
		{Name: "SSO-ACCOUNT", JSONPath: "{.status.sso.username}", Wide: true},
	},
}

// UserDefinition defines the User kind. Changes affect existing credentials immediately.
func UserDefinition(s *Service) *resource.Definition[identityv1.UserSpec, identityv1.UserStatus] {
	return &resource.Definition[identityv1.UserSpec, identityv1.UserStatus]{
		Info:         userInfo,
		Default:      s.defaultUser,
		Validate:     validateUser,
		BeforeDelete: func(ctx context.Context, c *userChange) error { return requireAdmin(ctx, c.Tx) },
		AfterWrite:   afterUserWrite,
		AfterCommit:  s.afterCommit,
		Export:       exportUser,
		Redact:       func(spec *identityv1.UserSpec) { spec.PasswordHash = "" },
		Derive:       func(u *identityv1.User) { u.Status.Readiness = resource.Ready(u.Metadata) },
		Join:         s.countTokens,
	}
}

func exportUser(_ store.Reader, u *User, e *resource.Export) error {
	e.Omit = u.Status.SSO != nil // the next login creates the user again
	if !e.Omit {
		e.Notes = append(e.Notes, "the password is left out; on another server, run 'freehold set password user/NAME'")
	}
	return nil
}

// defaultUser replaces the password with its hash, or keeps the stored hash if neither is given.
func (s *Service) defaultUser(ctx context.Context, c *userChange) error {
	if err := requireAdmin(ctx, c.Tx); err != nil {
		return err
	}
	// Reject a wrong UID before the slow hashing of the password, because a merge patch is retried
	// after a conflict.
	if uid := c.Input.Metadata.UID; c.Old != nil && uid != "" && uid != c.Old.UID {
		return store.ErrConflict
	}
	spec, password := &c.New.Spec, c.Input.Spec.Password
	spec.Password = ""
	if c.Old != nil {
		spec.PasswordHash = cmp.Or(spec.PasswordHash, c.Old.Spec.PasswordHash)
	}
	if password == "" || len(password) > maxPasswordBytes {
		return nil
	}
	type result struct {
		hash []byte
		err  error
	}
	r := resource.Compute(c.Tx, "password", func() result {
		hash, err := s.hashPassword(ctx, password)
		return result{hash, err}
	})
	spec.PasswordHash = string(r.hash)
	return r.err
}

func (s *Service) hashPassword(ctx context.Context, password string) ([]byte, error) {
	if err := s.hashing.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer s.hashing.Release(1)
	return bcrypt.GenerateFromPassword([]byte(password), s.config.BcryptCost)
}

func validateUser(c *userChange) (errs field.ErrorList, _ error) {
	in := c.Input.Spec
	invalid := func(name, message string) {
		errs = append(errs, field.Invalid(field.NewPath("spec", name), field.OmitValueType{}, message))
	}
	if !Role(in.Role).Valid() {
		invalid("role", "must be one of view, edit, admin")
	}
	sso := c.Old != nil && c.Old.Status.SSO != nil
	lacksPassword := c.Old == nil && in.Password == "" && in.PasswordHash == ""
	switch cost, err := bcrypt.Cost([]byte(in.PasswordHash)); {
	case sso && (in.Password != "" || in.PasswordHash != ""):
		invalid("password", ssoHasNoPassword)
	case sso && in.Role != c.Old.Spec.Role:
		invalid("role", "comes from the user's groups at the identity provider; change those, and delete the user to end their sessions")
	case lacksPassword && c.InSet(): // exports have no passwords
		c.Warnings = append(c.Warnings, "cannot log in until you run 'freehold set password user/NAME'")
	case lacksPassword:
		errs = append(errs, field.Required(field.NewPath("spec", "password"), ""))
	case len(in.Password) > maxPasswordBytes:
		invalid("password", fmt.Sprintf("must be at most %d bytes", maxPasswordBytes))
	case in.PasswordHash == "":
	case in.Password != "":
		invalid("passwordHash", "cannot be combined with password")
	case err != nil || len(in.PasswordHash) != 60:
		invalid("passwordHash", "must be a bcrypt hash (60 characters, starting with $2a$, $2b$ or $2y$)")
	case cost > maxBcryptCost:
		invalid("passwordHash", fmt.Sprintf("must have a cost of at most %d", maxBcryptCost))
	}
	return errs, nil
}

// afterUserWrite ensures that an admin with a password remains. After a deletion, it revokes all of the user's
// credentials. After a password change, it ends the user's sessions, except the caller's.
func afterUserWrite(ctx context.Context, c *userChange) error {
	if c.Old == nil {
		return nil
	}
	admins, err := c.Tx.List(store.Query{Kind: Users.Kind.Name, Index: byLocalRole, Value: string(RoleAdmin), Limit: 1})
	switch {
	case err != nil:
		return err
	case admins.Total == 0 && Role(c.Old.Spec.Role) == RoleAdmin && c.Old.Status.SSO == nil:
		return ErrLastAdmin
	case c.Removed:
		return errors.Join(deleteCredentials(c.Tx, Tokens.Kind, c.Name, ""), deleteCredentials(c.Tx, Sessions.Kind, c.Name, ""))
	case c.New.Spec.PasswordHash == c.Old.Spec.PasswordHash:
		return nil
	}
	return endOtherSessions(ctx, c.Tx, c.Name)
}

// EndSessions deletes the sessions of all users.
func EndSessions(tx store.Tx) error {
	sessions, _, err := Sessions.List(tx, store.Query{})
	if err != nil {
		return fmt.Errorf("list sessions: %w", err)
	}
	var names []string
	for _, session := range sessions {
		names = append(names, session.Name)
	}
	return deleteAll(tx, Sessions.Kind.Name, names)
}

// endOtherSessions deletes a user's sessions, except the caller's.
func endOtherSessions(ctx context.Context, tx store.Tx, user string) error {
	current := ""
	if p := FromContext(ctx); p != nil && p.Kind == KindSession {
		current = p.TokenID
	}
	return deleteCredentials(tx, Sessions.Kind, user, current)
}

// deleteCredentials deletes a user's tokens or sessions, except the one with the stored name keep.
func deleteCredentials(tx store.Tx, kind store.Kind, user, keep string) error {
	list, err := tx.List(store.Query{Kind: kind.Name, Prefix: user + "/"})
	if err != nil {
		return err
	}
	var names []string
	for _, obj := range list.Objects {
		if obj.Name != keep {
			names = append(names, obj.Name)
		}
	}
	return deleteAll(tx, kind.Name, names)
}

// requireAdmin repeats the role check inside the transaction, so that an admin who was just demoted
// cannot create a credential with a request that was already in flight.
func requireAdmin(ctx context.Context, r store.Reader) error {
	p := FromContext(ctx)
	if p == nil {
		return nil // an internal call
	}
	u, err := Users.Get(r, p.User)
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return err
	}
	if err != nil || u.UID != p.UID || Role(u.Spec.Role) != RoleAdmin {
		return ErrForbidden
	}
	return nil
}

// CreateUser creates a user. It returns [store.ErrExists] if the name is taken.
func (s *Service) CreateUser(ctx context.Context, name string, role Role, password string) (*User, error) {
	result, err := UserDefinition(s).Create(ctx, s.config.Store, resource.Request{}, &identityv1.User{
		Metadata: meta.Metadata{Name: name},
		Spec:     identityv1.UserSpec{Role: string(role), Password: password},
	})
	if err != nil {
		return nil, err
	}
	return result.Stored, nil
}

// SetPassword changes a user's password and ends the user's sessions, except the caller's.
func (s *Service) SetPassword(ctx context.Context, name, password string) error {
	ref := resource.Ref{Name: name}
	user, err := UserDefinition(s).Read(ctx, s.config.Store, ref)
	if err != nil {
		return err
	}
	user.Spec.Password = password
	_, err = UserDefinition(s).Update(ctx, s.config.Store, resource.Request{Ref: ref}, &user)
	return err
}
