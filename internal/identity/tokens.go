package identity

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

const (
	defaultTokenTTL  = 365 * 24 * time.Hour
	maxTokenTTL      = 10 * defaultTokenTTL
	maxTokensPerUser = 500
)

type tokenChange = resource.Change[identityv1.APITokenSpec, identityv1.APITokenStatus]

// TokenDefinition defines the APIToken kind. Create tokens with [Service.CreateToken].
func TokenDefinition(s *Service) *resource.Definition[identityv1.APITokenSpec, identityv1.APITokenStatus] {
	return &resource.Definition[identityv1.APITokenSpec, identityv1.APITokenStatus]{
		Info: &resource.Info{
			Kind: "APIToken", Singular: "token", Plural: "tokens", ShortNames: []string{"apitoken", "apitokens"},
			Description:     "An API token is a long-lived credential with the permissions of its user.",
			Loss:            "its clients lose access",
			Storage:         Tokens.Kind,
			Manifests:       meta.ManifestRules{Reason: "they are credentials for this server"},
			Parent:          userInfo,
			ParentLabel:     LabelUser,
			ReadRole:        rest.Admin,
			WriteRole:       rest.Admin,
			Verbs:           []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbDelete},
			CustomVerbs:     []meta.Verb{meta.VerbCreate}, // the response also carries the secret
			NoFinalizers:    true,
			AllowEventsName: true,
			Health:          summary.Rules{"Expired": meta.HealthIdle},
			Columns: []meta.Column{
				{Name: "EXPIRES", JSONPath: "{.spec.expiresAt}", Format: meta.FormatTime},
				{Name: "LAST-USED", JSONPath: "{.status.lastUsed}", Format: meta.FormatTime, Default: "never"},
			},
			OperationIDs: strings.NewReplacer("delete-token", "revoke-token"),
		},
		GenerateName: func(*tokenChange) (string, error) { return "token-" + strings.ToLower(rand.Text()[:10]), nil },
		Default:      s.defaultToken,
		Validate:     s.validateToken,
		BeforeDelete: func(ctx context.Context, c *tokenChange) error { return requireOwner(ctx, c.Tx, c.Parent) },
		AfterCommit:  s.afterCommit,
		Redact:       func(spec *identityv1.APITokenSpec) { spec.UserUID, spec.IDHash = "", "" },
		Derive:       s.deriveTokenStatus,
	}
}

func (s *Service) defaultToken(ctx context.Context, c *tokenChange) error {
	if err := requireOwner(ctx, c.Tx, c.Parent); err != nil {
		return err
	}
	user, err := Users.Get(c.Tx, c.Parent)
	if err != nil {
		return err
	}
	if user.Status.SSO != nil {
		return ErrSSOToken
	}
	expiresAt := cmp.Or(c.New.Spec.ExpiresAt, new(s.config.Now().Add(defaultTokenTTL)))
	c.New.Spec.ExpiresAt = new(expiresAt.UTC().Truncate(time.Second))
	c.New.Spec.UserUID = user.UID
	return nil
}

func (s *Service) validateToken(c *tokenChange) (errs field.ErrorList, _ error) {
	if ttl := c.New.Spec.ExpiresAt.Sub(s.config.Now()); ttl <= 0 || ttl > maxTokenTTL {
		errs = append(errs, field.Invalid(field.NewPath("spec", "expiresAt"), field.OmitValueType{}, "must be in the future, and at most ten years from now"))
	}
	_, total, err := Tokens.List(c.Tx, store.Query{Prefix: c.Parent + "/", Limit: 1})
	if total >= maxTokensPerUser {
		errs = append(errs, field.Forbidden(field.NewPath("metadata", "name"), fmt.Sprintf("the user already has %d tokens; revoke some first", total)))
	}
	return errs, err
}

// expiry returns spec.ExpiresAt, or the zero time if that is unset, so that the record counts as expired.
func expiry(spec identityv1.APITokenSpec) time.Time { return *cmp.Or(spec.ExpiresAt, &time.Time{}) }

func (s *Service) expired(spec identityv1.APITokenSpec) bool {
	return !s.config.Now().Before(expiry(spec))
}

func (s *Service) deriveTokenStatus(t *identityv1.APIToken) {
	t.Status.Readiness = resource.Ready(t.Metadata)
	if s.expired(t.Spec) {
		expired := meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionFalse, Reason: "Expired"}
		meta.SetCondition(&t.Status.Conditions, expired, expiry(t.Spec))
	}
}

func (s *Service) countTokens(r store.Reader, u *identityv1.User) error {
	tokens, _, err := Tokens.List(r, store.Query{Prefix: u.Metadata.Name + "/"})
	u.Status.ActiveTokens = 0
	for _, t := range tokens {
		if !s.expired(t.Spec) && t.Spec.UserUID == u.Metadata.UID {
			u.Status.ActiveTokens++
		}
	}
	return err
}

// CreateToken creates an API token for the user req.Parent and returns it with its secret, which
// cannot be retrieved again. A dry run returns no secret.
func (s *Service) CreateToken(ctx context.Context, req resource.Request, in identityv1.APIToken) (*identityv1.CreatedToken, error) {
	id, hash := newID()
	in.Spec.IDHash = hash
	result, err := TokenDefinition(s).Create(ctx, s.config.Store, req, &in)
	if err != nil {
		return nil, err
	}
	created := &identityv1.CreatedToken{APIToken: result.Object}
	if !req.DryRun {
		created.Token, err = s.signer.sign(KindToken, result.Stored.Name, id, result.Stored.Spec)
	}
	return created, err
}

// ListTokens returns a page of a user's API tokens.
func (s *Service) ListTokens(ctx context.Context, user string, in rest.ListInput) (meta.List[identityv1.APIToken], error) {
	return TokenDefinition(s).List(ctx, s.config.Store, user, in)
}

// GetToken returns an API token without its secret, or [store.ErrNotFound].
func (s *Service) GetToken(ctx context.Context, ref resource.Ref) (identityv1.APIToken, error) {
	return TokenDefinition(s).Read(ctx, s.config.Store, ref)
}

// RevokeToken deletes an API token, with immediate effect, and returns it. It returns
// [store.ErrNotFound] if there is none.
func (s *Service) RevokeToken(ctx context.Context, req resource.Request) (identityv1.APIToken, error) {
	result, err := TokenDefinition(s).Delete(ctx, s.config.Store, req)
	if err != nil {
		return identityv1.APIToken{}, err
	}
	return result.Object, nil
}
