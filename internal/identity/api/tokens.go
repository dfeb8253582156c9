package api

import (
	"context"
	"net/http"
	"time"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	ownTokensPath = "/api/v1/auth/tokens"
	// Every user may create tokens, so their size and rate are limited.
	maxOwnTokenBody                 = 4 << 10
	ownTokenBurst, ownTokenInterval = 100, 10 * time.Second
)

// TokenInput is the input of both routes that create a token.
type TokenInput struct {
	resource.DryRunParams
	Body identityv1.APIToken
}

type (
	createTokenInput struct {
		User string `path:"name" doc:"The user's name."`
		TokenInput
	}
	createTokenOutput struct {
		Location string `header:"Location" doc:"The path of the token."`
		Body     *identityv1.CreatedToken
	}
	getTokenInput struct {
		Name string `path:"id" doc:"The token's name."`
	}
	revokeTokenInput struct {
		Name string `path:"id" doc:"The token's name."`
		resource.DryRunParams
	}
	tokenOutput     = resource.Response[identityv1.APIToken]
	tokenListOutput = resource.Response[meta.List[identityv1.APIToken]]
)

func (a *API) registerTokens(api *rest.API) {
	const description = "The response contains the secret, which cannot be retrieved again."
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: "/api/v1/users/{name}/tokens", ID: "create-token", Access: rest.Admin, Status: http.StatusCreated,
		Summary: "Create token", Description: description, Tags: []string{"Tokens"},
	}, func(ctx context.Context, in *createTokenInput) (*createTokenOutput, error) {
		return a.createToken(ctx, in.User, &in.TokenInput)
	})

	own := func(method, path, id, summary string) rest.Operation {
		return rest.Operation{
			Method: method, Path: ownTokensPath + path, ID: id, Summary: summary, Access: rest.View, MaxBody: maxOwnTokenBody, Tags: []string{"Auth"},
		}
	}
	create := own(http.MethodPost, "", "create-own-token", "Create a token for the authenticated user")
	create.Status = http.StatusCreated
	create.Description = "Requires a session, not an API token. " + description
	rest.Register(api, create, a.createOwnToken)
	rest.Register(api, own(http.MethodGet, "", "list-own-tokens", "List the authenticated user's tokens"), a.listOwnTokens)
	rest.Register(api, own(http.MethodGet, "/{id}", "get-own-token", "Get one of the authenticated user's tokens"), a.getOwnToken)
	rest.Register(api, own(http.MethodDelete, "/{id}", "revoke-own-token", "Revoke one of the authenticated user's tokens"), a.revokeOwnToken)
}

func (a *API) createToken(ctx context.Context, user string, in *TokenInput) (*createTokenOutput, error) {
	token, err := a.service.CreateToken(ctx, resource.Request{Parent: user, DryRun: in.DryRun}, in.Body)
	if err != nil {
		return nil, err
	}
	out := &createTokenOutput{Body: token}
	if !in.DryRun {
		out.Location = rest.Request(ctx).URL.EscapedPath() + "/" + token.Metadata.Name
	}
	return out, nil
}

func (a *API) createOwnToken(ctx context.Context, in *TokenInput) (*createTokenOutput, error) {
	p := identity.FromContext(ctx)
	// Require a session. Otherwise, the holder of a leaked token could create another one and keep
	// access after the leaked token expires or is revoked.
	if p.Kind != identity.KindSession {
		return nil, rest.Forbidden("an API token cannot create tokens; log in with a password first")
	}
	if wait := a.ownTokens.Take(p.UID); wait > 0 {
		return nil, rest.TooMany(wait, "too many tokens were created recently; try again in %s", wait.Round(time.Second))
	}
	return a.createToken(ctx, p.User, in)
}

func (a *API) listOwnTokens(ctx context.Context, in *rest.ListInput) (*tokenListOutput, error) {
	list, err := a.service.ListTokens(ctx, Caller(ctx), *in)
	return &tokenListOutput{Body: list}, err
}

func (a *API) getOwnToken(ctx context.Context, in *getTokenInput) (*tokenOutput, error) {
	token, err := a.service.GetToken(ctx, resource.Ref{Parent: Caller(ctx), Name: in.Name})
	return &tokenOutput{Body: token}, err
}

func (a *API) revokeOwnToken(ctx context.Context, in *revokeTokenInput) (*tokenOutput, error) {
	token, err := a.service.RevokeToken(ctx, resource.Request{Parent: Caller(ctx), Name: in.Name, DryRun: in.DryRun})
	return &tokenOutput{Body: token}, err
}
