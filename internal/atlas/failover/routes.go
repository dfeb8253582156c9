package failover

import (
	"context"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type (
	planInput struct {
		Host string `query:"host" doc:"Consider only the loss of this host."`
	}
	planOutput struct{ Body atlasv1.FailoverPlan }
)

// Register adds the route that predicts the effect of losing a host. serverAddresses returns the addresses of the
// machine that runs the server, or nothing if a replica could take over.
func Register(api *rest.API, st store.Store, serverAddresses func() ([]netip.Addr, error)) {
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: "/api/v1/failover-plan", ID: "get-failover-plan", Access: rest.View, AnyReplica: true, Tags: []string{"Hosts"},
		Summary:     "Predict the effect of losing any one host",
		Description: "Returns, for each host, the VMs that would start on another host and those that would stay down. It reserves nothing.",
	}, func(ctx context.Context, in *planInput) (*planOutput, error) {
		server, err := serverAddresses()
		if err != nil {
			return nil, err
		}
		out := &planOutput{}
		return out, st.View(ctx, func(r store.Reader) (err error) {
			out.Body, err = predict(r, in.Host, server)
			return err
		})
	})
}

// predict plans the loss of each host on its own. If only is set, it omits the other hosts.
func predict(r store.Reader, only string, server []netip.Addr) (atlasv1.FailoverPlan, error) {
	plan := atlasv1.FailoverPlan{Hosts: []atlasv1.HostLoss{}}
	region, err := placement.Load(r)
	if err != nil {
		return plan, fmt.Errorf("load the hosts: %w", err)
	}
	hosts, _, err := atlas.Hosts.List(r, store.Query{})
	if err != nil {
		return plan, fmt.Errorf("list hosts: %w", err)
	}
	for _, host := range hosts {
		if only != "" && host.Name != only {
			continue
		}
		incompatible := cannotRead(hosts, host.Status.Versions[metalv1.RecordFormatKey])
		outcomes, err := planIn(r, region.Trial(), host.Name, placement.Avoid{Incompatible: incompatible})
		if err != nil {
			return plan, err
		}
		loss := classify(host, outcomes, server)
		plan.Protected += len(loss.Protected)
		plan.AtRisk += len(loss.AtRisk)
		plan.Hosts = append(plan.Hosts, loss)
	}
	if only != "" && len(plan.Hosts) == 0 {
		return plan, fmt.Errorf("host %q %w", resource.Truncate(only), store.ErrNotFound)
	}
	return plan, nil
}

// classify groups the VMs that should run on host by their outcomes. None fails over if the host has one of the server's
// addresses.
func classify(host *atlas.Host, outcomes []Outcome, server []netip.Addr) atlasv1.HostLoss {
	loss := atlasv1.HostLoss{Name: host.Name}
	runsServer := slices.Contains(server, host.Status.Registration.Address)
	slices.SortFunc(outcomes, func(a, b Outcome) int { return strings.Compare(a.VM.Name, b.VM.Name) })
	for _, o := range outcomes {
		stays := meta.FindCondition(o.VM.Status.Conditions, atlasv1.ConditionFailedOver)
		if stays != nil && stays.Reason == atlasv1.ReasonUnusableRecord {
			o = Outcome{VM: o.VM, Obstacle: stays.Message}
		}
		if runsServer {
			o = Outcome{VM: o.VM, Obstacle: "the only server runs on the same machine; move the server, or run replicas"}
		}
		switch {
		case !shouldRun(o.VM):
		case o.Destination != "":
			loss.Protected = append(loss.Protected, atlasv1.ProtectedVM{Name: o.VM.Name, Destination: o.Destination})
		case wantsFailover(o.VM):
			loss.AtRisk = append(loss.AtRisk, atlasv1.VMAtRisk{Name: o.VM.Name, Message: o.Obstacle})
		default:
			loss.Unprotected = append(loss.Unprotected, o.VM.Name)
		}
	}
	return loss
}
