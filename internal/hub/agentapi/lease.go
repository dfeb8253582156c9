package agentapi

import (
	"context"
	"fmt"
	"net/http"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type leaseInput struct{ Body agentv1.LeaseRequest }
type leaseOutput struct{ Body agentv1.LeaseResponse }

const maxLeaseID = 64

func (s *service) registerLeases() {
	rest.Register(s.api, rest.Operation{
		Method: http.MethodPost, Path: Prefix + "/leases", ID: "renew-leases", Access: rest.Edit, MaxBody: maxReportBody,
		Summary: "Acquire, renew and release the leases of replicas", Tags: []string{"Commands"}, Quiet: true,
	}, s.renewLeases)
}

func (s *service) renewLeases(ctx context.Context, in *leaseInput) (*leaseOutput, error) {
	if err := validateLeases(in.Body.Leases); err != nil {
		return nil, err
	}
	results, err := s.Leases.Handle(leaseSession{ctx: ctx, service: s, cost: len(in.Body.Leases)}, in.Body.Leases)
	if results == nil {
		return nil, err
	}
	if err != nil {
		s.Logger.WarnContext(ctx, "failed to store a change of leases", "node", sessionOf(ctx).Subject, "error", err)
	}
	return &leaseOutput{Body: agentv1.LeaseResponse{Results: results}}, nil
}

func validateLeases(leases []agentv1.Lease) error {
	var f fieldErrors
	if len(leases) > maxStreams {
		f.add("leases", "must have at most %d items", maxStreams)
		return f.err()
	}
	for i, l := range leases {
		f.check(fmt.Sprintf("leases[%d].stream_id", i), hubv1.ValidateID(l.StreamID))
		if !validName(l.ID, maxLeaseID) {
			f.add(fmt.Sprintf("leases[%d].id", i), "must be 1 to %d printable ASCII characters", maxLeaseID)
		}
	}
	return f.err()
}

// leaseSession runs the transactions of one request. cost is charged to the node's write budget.
type leaseSession struct {
	ctx     context.Context
	service *service
	cost    int
}

func (l leaseSession) View(f func(store.Reader, *hub.Node) error) error {
	return l.service.view(l.ctx, f)
}

func (l leaseSession) Update(f func(store.Tx, *hub.Node) error) error {
	credential := sessionOf(l.ctx).Credential
	if err := l.service.checkBudget(credential); err != nil {
		return err
	}
	l.service.budget.Charge(credential, l.cost)
	return l.service.update(l.ctx, f)
}
