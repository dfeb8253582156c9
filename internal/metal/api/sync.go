package api

import (
	"cmp"
	"context"
	"net/http"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/host"
	"freehold.dev/freehold/internal/metal/token"
)

// maxSyncBytes has room for the routes and names of 100,000 VMs.
const maxSyncBytes = 16 << 20

type (
	syncInput struct {
		FenceParam
		Body metalv1.Sync
	}
	syncOutput   struct{ Body metalv1.HostReport }
	renewInput   struct{ Body metalv1.CredentialsRenewal }
	regionOutput struct{ Body metalv1.Region }
)

func (s *Server) registerSync() {
	sync := route("Host", http.MethodPost, "/v1/sync", "sync", 0, "Replace the regional configuration and get the host status",
		"Each list replaces the previous one. An empty list removes all entries.")
	sync.MaxBody = maxSyncBytes
	rest.Register(s.api, sync, fencedChange(s.fences, s.sync))
	rest.Register(s.api, route("Host", http.MethodGet, "/v1/host", "get-host", 0, "Get the host status",
		"The response is that of a sync, but the configuration is left unchanged."), fencedRead(s.fences, s.report))
	rest.Register(s.api, route("Host", http.MethodGet, "/v1/region", "get-region", 0, "Get the mesh peers and the record of the last sync",
		"A controller whose database may be out of date reads them before it replaces them."), s.region)
	rest.Register(s.api, route("Host", http.MethodGet, "/v1/address-probe", "probe-address", 0, "Check whether a public address is in use on the LAN",
		"The host does not claim the address. It returns 503 while its uplink is down."), s.probeAddress)
	rest.Register(s.api, route("Host", http.MethodPost, "/v1/credentials/renew", "renew-credentials", http.StatusNoContent, "Renew the host's certificate and CAs",
		"The host gets them from the server that it has joined, after it has responded. Its status shows the outcome."), s.renewCredentials)
}

func (s *Server) renewCredentials(_ context.Context, in *renewInput) (*struct{}, error) {
	if s.Credentials == nil {
		return nil, rest.Conflict("the host has not joined a server; replace its certificate files instead")
	}
	s.Credentials.Renew(in.Body)
	return nil, nil
}

func (s *Server) region(ctx context.Context, _ *struct{}) (*regionOutput, error) {
	region, err := s.Host.Region(ctx)
	if err != nil {
		return nil, notFoundAsUnavailable(err)
	}
	return &regionOutput{region}, nil
}

func (s *Server) report(ctx context.Context, _ *FenceParam) (*syncOutput, error) {
	report, err := s.Host.Report(ctx)
	if err != nil {
		return nil, notFoundAsUnavailable(err)
	}
	return &syncOutput{s.reportOf(report)}, nil
}

func (s *Server) sync(ctx context.Context, in *syncInput) (*syncOutput, error) {
	r := host.SyncRequest{
		WireGuardPeers: in.Body.WireGuardPeers,
		Images:         in.Body.Images,
		Record:         in.Body.Record,
		NameZones:      in.Body.NameZones,
		LoadBalancers:  in.Body.LoadBalancers,
		TrustedKeys:    make([]token.Key, len(in.Body.TrustedKeys)),

		ManagementEndpoints: in.Body.ManagementEndpoints,
	}
	for i, k := range in.Body.TrustedKeys {
		var err error
		if r.TrustedKeys[i], err = token.ParseKey(k.ID, k.Type, k.Curve, k.X); err != nil {
			return nil, err
		}
	}
	report, err := s.Host.Sync(ctx, r)
	if err != nil {
		return nil, notFoundAsUnavailable(err)
	}
	return &syncOutput{s.reportOf(report)}, nil
}

// notFoundAsUnavailable maps 404 to 503. The host routes name no resource that could be missing,
// and a 404 would tell the caller to stop retrying.
func notFoundAsUnavailable(err error) error {
	if p := cmp.Or(problemOf(err), rest.StoreProblem(err)); p != nil && p.Status == http.StatusNotFound {
		return rest.Unavailable("the host is not ready; try again")
	}
	return err
}

func (s *Server) reportOf(r host.SyncResponse) metalv1.HostReport {
	out := metalv1.HostReport{
		Capacity:        metalv1.HostCapacity{Total: r.Total, Available: r.Available},
		VirtualMachines: make([]metalv1.VMReport, len(r.VirtualMachines)),
		Host:            metalv1.HostInfo{Versions: r.Versions, Uptime: r.Uptime.Truncate(time.Second).String()},
		Volumes:         r.Volumes,
		BlockedMerges:   r.BlockedMerges,
		Faults:          r.Faults,
		Features:        r.Features,
		SilentPeers:     r.SilentPeers,
		LoadBalancers:   r.LoadBalancers,
		Listeners:       r.Listeners,
	}
	if s.Credentials != nil {
		out.Credentials = s.Credentials.Report()
	}
	for i, rec := range r.VirtualMachines {
		out.VirtualMachines[i] = metalv1.VMReport{
			ID: rec.Name, Generation: rec.Spec.Generation, Observed: observedOf(rec.Status), ManifestSequence: rec.Spec.Manifest.Sequence,
		}
	}
	return out
}
