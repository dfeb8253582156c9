package api

import (
	"context"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/kernel/resource"
)

type createTokenInput struct {
	User string `path:"name" doc:"The user's name."`
	resource.DryRunParams
	Body identityv1.APIToken
}

type createTokenOutput struct {
	Location string `header:"Location"`
	Body     *identityv1.CreatedToken
}

func (a *API) createToken(ctx context.Context, in *createTokenInput) (*createTokenOutput, error) {
	token, err := a.service.CreateToken(ctx, resource.Request{Ref: resource.Ref{Parent: in.User}, DryRun: in.DryRun}, in.Body)
	if err != nil {
		return nil, err
	}
	out := &createTokenOutput{Body: token}
	if !in.DryRun {
		out.Location = "/api/v1/users/" + in.User + "/tokens/" + token.Metadata.Name
	}
	return out, nil
}
