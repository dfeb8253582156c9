package fleet

import (
	"cmp"
	"context"
	"crypto/rand"
	"net/http"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

const (
	defaultTokenTTL  = 24 * time.Hour
	maxTokenTTL      = 365 * 24 * time.Hour
	defaultTokenUses = 100
	tokensPath       = "/api/v1/node-tokens"
)

type tokenChange = resource.Change[hubv1.NodeTokenSpec, hubv1.NodeTokenStatus]

// Tokens defines the NodeToken kind. [RegisterTokens] adds the route that creates tokens.
func Tokens() resource.Kind { return defineTokens() }

func defineTokens() *resource.Definition[hubv1.NodeTokenSpec, hubv1.NodeTokenStatus] {
	return &resource.Definition[hubv1.NodeTokenSpec, hubv1.NodeTokenStatus]{
		Info: &resource.Info{
			Kind: kindNodeToken, Singular: "node-token", Plural: "node-tokens",
			Description:  "A node token lets machines join as new nodes, which inherit its labels. Delete it to revoke it.",
			Loss:         "no more nodes can join with it; those that have joined stay enrolled",
			Storage:      hub.NodeTokens.Kind,
			Manifests:    meta.ManifestRules{Reason: "they are credentials for this server"},
			Verbs:        []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbDelete},
			CustomVerbs:  []meta.Verb{meta.VerbCreate}, // the response also carries the secret
			NoFinalizers: true,
			Health:       summary.Rules{"UsedUp": meta.HealthIdle, "Expired": meta.HealthIdle, reasonUnverified: meta.HealthWarning},
			Columns: []meta.Column{
				{Name: "STATE", JSONPath: "{" + readyPath + ".reason}", Default: "Valid"},
				{Name: "USES", JSONPath: "{.status.uses}/{.spec.maxUses}"},
				{Name: "EXPIRES", JSONPath: "{.spec.expiresAt}", Format: meta.FormatTime},
			},
		},
		GenerateName: func(*tokenChange) (string, error) { return "token-" + strings.ToLower(rand.Text()[:10]), nil },
		Default: func(_ context.Context, c *tokenChange) error {
			spec := &c.New.Spec
			spec.ExpiresAt = cmp.Or(spec.ExpiresAt, time.Now().Add(defaultTokenTTL)).UTC().Truncate(time.Second)
			spec.MaxUses = cmp.Or(spec.MaxUses, defaultTokenUses)
			c.New.Status.Token = c.Input.Status.Token // set by the route
			return nil
		},
		Validate: validateToken,
		Derive:   deriveTokenStatus,
	}
}

func validateToken(c *tokenChange) (errs field.ErrorList, _ error) {
	spec := &c.New.Spec
	if ttl := time.Until(spec.ExpiresAt); ttl <= 0 || ttl > maxTokenTTL {
		errs = append(errs, field.Invalid(field.NewPath("spec", "expiresAt"), field.OmitValueType{}, "must be in the future, and at most a year from now"))
	}
	if spec.MaxUses < 1 {
		errs = append(errs, field.Invalid(field.NewPath("spec", "maxUses"), spec.MaxUses, "must be positive"))
	}
	return errs, nil
}

func deriveTokenStatus(t *hubv1.NodeToken) {
	t.Status.Token = ""
	t.Status.Readiness = resource.Ready(t.Metadata)
	spent := meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionFalse}
	switch {
	case t.Status.Uses >= t.Spec.MaxUses:
		spent.Reason = "UsedUp"
		meta.SetCondition(&t.Status.Conditions, spent, t.Metadata.UpdatedAt)
	case !time.Now().Before(t.Spec.ExpiresAt):
		spent.Reason = "Expired"
		meta.SetCondition(&t.Status.Conditions, spent, t.Spec.ExpiresAt)
	case t.Status.Unverified:
		spent.Reason = reasonUnverified
		spent.Message = tokenUnverified + "; " + differences.Hint(meta.ObjectReference{Kind: kindNodeToken, Name: t.Metadata.Name})
		meta.SetCondition(&t.Status.Conditions, spent, t.Metadata.UpdatedAt)
	}
}

type (
	createTokenInput struct {
		resource.DryRunParams
		Body hubv1.NodeToken
	}
	createTokenOutput struct {
		Location string `header:"Location" doc:"The path of the token."`
		Body     hubv1.NodeToken
	}
)

// RegisterTokens adds the route that creates node tokens in s.
func RegisterTokens(api *rest.API, s store.Store) {
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: tokensPath, ID: "create-node-token", Access: rest.Edit, Status: http.StatusCreated,
		Summary: "Create node token", Tags: []string{"Node tokens"},
		Description: "The response contains the secret, which cannot be retrieved again.",
	}, func(ctx context.Context, in *createTokenInput) (*createTokenOutput, error) {
		secret, hash := ledger.NewNodeToken()
		in.Body.Status.Token = hash
		result, err := defineTokens().Create(ctx, s, resource.Request{DryRun: in.DryRun}, &in.Body)
		if err != nil {
			return nil, err
		}
		out := &createTokenOutput{Body: result.Object}
		if !in.DryRun {
			out.Location = tokensPath + "/" + result.Stored.Name
			out.Body.Status.Token = secret
		}
		return out, nil
	})
}
