package usage

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// livePeriod is how long the current usage is measured for.
const livePeriod = time.Second

type (
	currentInput struct {
		Host string `query:"host" doc:"Measure only this host."`
	}
	currentOutput struct{ Body atlasv1.RegionUsage }
	historyInput  struct {
		Name string `path:"name" doc:"The name of the object."`
	}
	historyOutput struct{ Body atlasv1.UsageHistory }
)

// Register adds the routes for the current usage and its history.
func (s *Service) Register(api *rest.API) {
	const periods = "Returns averages over one minute for the last hour, and over ten minutes for the rest of the last day."
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: "/api/v1/usage", ID: "get-usage", Access: rest.View, Tags: []string{"Hosts"},
		Summary: "Measure the usage of hosts and virtual machines", Description: "Measures for one second.",
	}, s.current)
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: "/api/v1/virtual-machines/{name}/usage-history", ID: "get-virtual-machine-usage-history",
		Access: rest.View, AnyReplica: true, Tags: []string{"Virtual machines"},
		Summary: "Get the usage history of a virtual machine", Description: periods,
	}, s.historyOf(atlas.VMs.Kind, "virtual machine"))
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: "/api/v1/hosts/{name}/usage-history", ID: "get-host-usage-history",
		Access: rest.View, AnyReplica: true, Tags: []string{"Hosts"},
		Summary: "Get the usage history of the virtual machines on a host", Description: periods,
	}, s.historyOf(atlas.Hosts.Kind, "host"))
}

func (s *Service) historyOf(kind store.Kind, noun string) func(context.Context, *historyInput) (*historyOutput, error) {
	return func(ctx context.Context, in *historyInput) (*historyOutput, error) {
		out := &historyOutput{atlasv1.UsageHistory{Time: time.Now().UTC()}}
		return out, s.Store.View(ctx, func(r store.Reader) error {
			obj, err := r.Get(kind.Name, in.Name)
			if err != nil {
				return fmt.Errorf("%s %q: %w", noun, resource.Truncate(in.Name), err)
			}
			out.Body.Samples, err = history(r, obj.UID, out.Body.Time)
			return err
		})
	}
}

func (s *Service) current(ctx context.Context, in *currentInput) (*currentOutput, error) {
	hosts, err := s.hosts(ctx, in.Host)
	if err != nil {
		return nil, err
	}
	if in.Host != "" && len(hosts) == 0 {
		return nil, fmt.Errorf("host %q %w", resource.Truncate(in.Host), store.ErrNotFound)
	}
	results := make([]atlasv1.HostUsage, len(hosts))
	var wg sync.WaitGroup
	for i, host := range hosts {
		wg.Go(func() {
			shared, _, _ := s.measurements.Do(host.UID, func() (any, error) { return s.measure(context.WithoutCancel(ctx), host), nil })
			results[i], _ = shared.(atlasv1.HostUsage)
		})
	}
	wg.Wait()
	return &currentOutput{atlasv1.RegionUsage{Hosts: results}}, nil
}

func (s *Service) measure(ctx context.Context, host *atlas.Host) atlasv1.HostUsage {
	before, err := s.read(ctx, host)
	if err != nil {
		return atlasv1.HostUsage{Name: host.Name, Error: err.Error()}
	}
	<-time.After(livePeriod)
	after, err := s.read(ctx, host)
	if err != nil {
		return atlasv1.HostUsage{Name: host.Name, Error: err.Error()}
	}
	total, vms := between(before, after)
	result := atlasv1.HostUsage{Name: host.Name, Total: &total, VirtualMachines: map[string]sample{}}
	for uid, measured := range vms {
		result.VirtualMachines[after.vms[uid].name] = measured
	}
	return result
}
