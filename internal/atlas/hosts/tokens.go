package hosts

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

const (
	defaultTokenTTL = 24 * time.Hour
	maxTokenTTL     = 365 * 24 * time.Hour
	// tokenRetention is how long a used or expired token is kept, so that a join can be repeated and
	// a late one gets a precise error.
	tokenRetention = 24 * time.Hour
	byDigest       = "digest"
)

type (
	token       = store.Resource[atlasv1.HostTokenSpec, atlasv1.HostTokenStatus]
	tokenChange = resource.Change[atlasv1.HostTokenSpec, atlasv1.HostTokenStatus]
)

// tokens is the stored kind. Its status.token is the digest of the secret, and is never served.
var tokens = store.Type[atlasv1.HostTokenSpec, atlasv1.HostTokenStatus]{Kind: store.Kind{
	Name: "hosttoken",
	Indexes: map[string]func(*store.Object) []string{byDigest: func(o *store.Object) []string {
		var status struct{ Token string }
		_ = json.Unmarshal(o.Status, &status) // a malformed object fails when it is read
		return []string{status.Token}
	}},
}}

func digest(secret string) string { return fmt.Sprintf("%x", sha256.Sum256([]byte(secret))) }

// TokenDefinition defines the HostToken kind. [Register] adds the route that creates tokens.
func TokenDefinition() *resource.Definition[atlasv1.HostTokenSpec, atlasv1.HostTokenStatus] {
	return &resource.Definition[atlasv1.HostTokenSpec, atlasv1.HostTokenStatus]{
		Info: &resource.Info{
			Kind: "HostToken", Singular: "host-token", Plural: "host-tokens",
			Description:   "A host token lets one host join. It is deleted a day after it is used or expires.",
			Storage:       tokens.Kind,
			Manifests:     meta.ManifestRules{Reason: "they are credentials for this server"},
			Verbs:         []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbDelete},
			CustomVerbs:   []meta.Verb{meta.VerbCreate}, // the response also carries the secret
			ReadRole:      rest.Admin,
			WriteRole:     rest.Admin,
			NoFinalizers:  true,
			ManagedLabels: []string{atlasv1.LabelHost},
			Health:        summary.Rules{"Used": meta.HealthIdle, "Expired": meta.HealthIdle},
			Columns: []meta.Column{
				{Name: "STATE", JSONPath: "{" + readyCondition + ".reason}", Default: "Unused"},
				{Name: "HOST", JSONPath: "{.status.host}"},
				{Name: "EXPIRES", JSONPath: "{.spec.expiresAt}", Format: meta.FormatTime},
			},
		},
		GenerateName: func(*tokenChange) (string, error) { return "token-" + strings.ToLower(rand.Text()[:10]), nil },
		Default: func(_ context.Context, c *tokenChange) error {
			c.New.Spec.ExpiresAt = cmp.Or(c.New.Spec.ExpiresAt, time.Now().Add(defaultTokenTTL)).UTC().Truncate(time.Second)
			c.New.Status.Token = c.Input.Status.Token // set by createToken
			return nil
		},
		Validate: func(c *tokenChange) (errs field.ErrorList, _ error) {
			if ttl := time.Until(c.New.Spec.ExpiresAt); ttl <= 0 || ttl > maxTokenTTL {
				errs = append(errs, field.Invalid(field.NewPath("spec", "expiresAt"), field.OmitValueType{}, "must be in the future, and at most a year from now"))
			}
			return errs, nil
		},
		Derive: deriveTokenStatus,
	}
}

func deriveTokenStatus(t *atlasv1.HostToken) {
	t.Status.Token, t.Status.Readiness = "", resource.Ready(t.Metadata)
	spent := meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionFalse}
	switch {
	case t.Status.Host != "":
		spent.Reason = "Used"
		spent.Message = fmt.Sprintf("used by host %q", t.Status.Host)
		meta.SetCondition(&t.Status.Conditions, spent, t.Metadata.UpdatedAt)
	case !time.Now().Before(t.Spec.ExpiresAt):
		spent.Reason = "Expired"
		meta.SetCondition(&t.Status.Conditions, spent, t.Spec.ExpiresAt)
	}
}

type (
	createTokenInput struct {
		resource.DryRunParams
		Body atlasv1.HostToken
	}
	createTokenOutput struct {
		Location string `header:"Location" doc:"The path of the token."`
		Body     atlasv1.HostToken
	}
)

const tokensPath = "/api/v1/host-tokens"

func (r *routes) createToken(ctx context.Context, in *createTokenInput) (*createTokenOutput, error) {
	secret := "fhh_" + rand.Text()
	in.Body.Status.Token = digest(secret)
	result, err := TokenDefinition().Create(ctx, r.store, resource.Request{DryRun: in.DryRun}, &in.Body)
	if err != nil {
		return nil, err
	}
	out := &createTokenOutput{Body: result.Object}
	if !in.DryRun {
		out.Location = tokensPath + "/" + result.Stored.Name
		out.Body.Status.Token = secret
	}
	return out, nil
}

// TokenCollector deletes tokens a day after they are used or expire.
type TokenCollector struct{ Store store.Store }

// Add registers the controller.
func (c TokenCollector) Add(m *reconcile.Manager) error {
	return m.Add(reconcile.Controller{
		Name: "host-token", Reconciler: c, Sources: []reconcile.Source{{Query: store.Query{Kind: tokens.Kind.Name}}},
	})
}

// Reconcile implements [reconcile.Reconciler].
func (c TokenCollector) Reconcile(ctx context.Context, name string) (result reconcile.Result, _ error) {
	err := c.Store.Update(ctx, func(tx store.Tx) error {
		t, err := tokens.Get(tx, name)
		if err != nil {
			return err
		}
		spentAt := t.Spec.ExpiresAt
		if t.Status.Host != "" {
			spentAt = t.UpdatedAt // a token is updated only when it is used
		}
		result.After = time.Until(spentAt.Add(tokenRetention))
		if result.After <= 0 {
			_, err = tx.Delete(tokens.Kind.Name, name, 0)
		}
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		return reconcile.Result{}, nil
	}
	return result, err
}
