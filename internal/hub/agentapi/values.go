package agentapi

import (
	"context"
	"fmt"
	"net/http"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/fleet"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type valuesInput struct{ Body agentv1.ValuesRequest }
type valuesOutput struct{ Body *agentv1.ValueChanges }

const (
	// maxHeld allows for both kinds, and as many values again that a restored database lacks.
	maxHeld     = 4 * fleet.MaxValues
	maxHeldText = 128
	// heldPerKiB is about how many held values fit in a KiB of the write budget.
	heldPerKiB = 4
)

func (s *service) registerValues() {
	rest.Register(s.api, rest.Operation{
		Method: http.MethodPost, Path: Prefix + "/values", ID: "sync-values", Access: rest.Edit, MaxBody: maxReportBody,
		Summary: "Get the changes to the node's secrets and variables", Tags: []string{"Values"}, Quiet: true,
	}, s.syncValues)
}

func (s *service) syncValues(ctx context.Context, in *valuesInput) (*valuesOutput, error) {
	if err := validateHeld(in.Body.Held); err != nil {
		return nil, err
	}
	credential := sessionOf(ctx).Credential
	if err := s.checkBudget(credential); err != nil {
		return nil, err
	}
	out := &valuesOutput{}
	err := s.update(ctx, func(tx store.Tx, n *hub.Node) (err error) {
		out.Body, err = s.Values.Sync(tx, n, &in.Body)
		return err
	})
	if err != nil {
		return nil, err
	}
	s.budget.Charge(credential, 1+(len(in.Body.Held)+len(out.Body.Set))/heldPerKiB)
	return out, nil
}

func validateHeld(held []agentv1.HeldValue) error {
	var f fieldErrors
	if len(held) > maxHeld {
		f.add("held", "must have at most %d items", maxHeld)
	}
	for i, h := range held {
		for _, text := range []string{string(h.Kind), h.Name, h.Object, h.Version} {
			if !validName(text, maxHeldText) {
				f.add(fmt.Sprintf("held[%d]", i), "kind, name, object and version must be 1 to %d printable ASCII characters", maxHeldText)
				break
			}
		}
	}
	return f.err()
}
