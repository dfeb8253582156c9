// Package healthcheck makes operations on machines wait for a tenant's spec.healthChecks, and those on
// a control-plane machine also for the API servers of the others.
//
// Inputs: a snapshot, the API servers, and the Kubernetes objects that the checks name.
//
// Output: the health holds record, from which the halts of restarts and removals are derived.
package healthcheck

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// timeout bounds one evaluation of all checks. It allows for trying each API server.
const timeout = 30 * time.Second

// Checker evaluates health checks. All fields are required.
type Checker struct {
	Store  store.Store
	Access *access.Cache
	Timing cluster.Timing
}

// failure is a check that does not pass.
type failure struct{ subject, message string }

// Failing returns a hold that lists the checks that fail at this moment, or nil if all pass. machines are
// those that are about to be stopped.
func (c Checker) Failing(ctx context.Context, s *cluster.Snapshot, checks []cloudv1.HealthCheck, machines ...*cloud.Machine) *cluster.Hold {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var failures []failure
	for _, m := range machines {
		failures = append(failures, c.checkAPIServers(ctx, s, m)...)
	}
	failures = append(failures, c.checkObjects(ctx, s, checks)...)
	if len(failures) == 0 {
		return nil
	}
	hold := &cluster.Hold{Reason: cloudv1.HaltHealthCheckFailed}
	var messages []string
	for _, f := range failures {
		hold.Subjects = append(hold.Subjects, f.subject)
		messages = append(messages, f.message)
	}
	hold.Message = "health checks fail: " + cluster.Summarize(messages)
	return hold
}

// checkAPIServers returns the peers of m whose API servers are down.
// It returns none if that of m is not ready either, because stopping m then costs no API server.
func (c Checker) checkAPIServers(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) (failures []failure) {
	peers := s.APIServerPeers(m)
	if len(peers) == 0 || !c.Access.ProbeAPIServer(ctx, m, c.Timing.APIProbeTimeout).Ready {
		return nil
	}
	for _, peer := range peers {
		if api := c.Access.ProbeAPIServer(ctx, peer, c.Timing.APIProbeTimeout); !api.Ready {
			failures = append(failures, failure{peer.Name, fmt.Sprintf("the API server of %s (%s)", cluster.Describe(peer), api.Message)})
		}
	}
	return failures
}

func (c Checker) checkObjects(ctx context.Context, s *cluster.Snapshot, checks []cloudv1.HealthCheck) (failures []failure) {
	if len(checks) == 0 {
		return nil
	}
	client, connectErr := c.Access.Kubernetes(ctx, s, c.Timing.APIProbeTimeout)
	if connectErr == nil {
		defer client.Close()
	}
	for _, check := range checks {
		err := connectErr
		if err == nil {
			err = client.Check(ctx, check)
		}
		if err != nil {
			name := strings.TrimPrefix(check.Namespace+"/"+check.Name, "/")
			failures = append(failures, failure{fmt.Sprint(check), fmt.Sprintf("%s %s (%v)", check.Kind, name, err)})
		}
	}
	return failures
}

// Await returns nil if the pending restart or removal of m may begin: the checks pass, their failure
// has been overridden, or m is already out of service. Otherwise its error says what it waits for.
func (c Checker) Await(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) error {
	request := s.GatedRequest(m)
	if request == "" {
		return nil
	}
	// Checks are expected to fail while another machine is down, and prove nothing about afterward.
	if err := s.CheckOperations(m); err != nil {
		return err
	}
	failing := c.Failing(ctx, s, s.HealthChecksFor(m), m)
	if failing == nil {
		return c.record(ctx, s, request, nil)
	}
	stored := s.HealthHolds[request]
	if failing.Same(stored) && s.HealthHalt(m).Response == cloudv1.ResponseOverride {
		return nil
	}
	hold := failing.Continue(stored, time.Now(), c.Timing.UnreachableAfter)
	if err := c.record(ctx, s, request, hold); err != nil {
		return err
	}
	return errors.New(hold.Message)
}

// record stores the hold of a request, and drops those of the requests that no longer wait. A nil hold
// means that the checks pass, which ends all holds.
func (c Checker) record(ctx context.Context, s *cluster.Snapshot, request string, hold *cluster.Hold) error {
	if reflect.DeepEqual(hold, s.HealthHolds[request]) {
		return nil
	}
	err := cluster.Update(ctx, c.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		if hold == nil {
			return cluster.HealthHoldsRecord.Write(tx, s.Tenant.UID, nil)
		}
		holds := cluster.HealthHolds{}
		for _, m := range current.Machines {
			other := current.GatedRequest(m)
			if current.HealthHolds[other] != nil {
				holds[other] = current.HealthHolds[other]
			}
		}
		holds[request] = hold
		return cluster.HealthHoldsRecord.Write(tx, s.Tenant.UID, holds)
	})
	if err != nil {
		return fmt.Errorf("record the result of the health checks: %w", err)
	}
	return nil
}
