package api

import (
	"context"
	"sync"

	metalv1 "freehold.dev/freehold/api/metal"
)

// Usage measures the resource usage of VMs.
type Usage interface {
	// Usage returns nil if the VM has no process. It returns within seconds even if the VM is hung.
	Usage(ctx context.Context, id string) (*metalv1.Usage, error)
}

// UsageQuery holds the query parameter of the routes that read VMs.
type UsageQuery struct {
	Usage bool `query:"usage" doc:"Include the resource usage of each VM that has a process."`
}

// addUsage fills in each VM's Usage if q asks for it. It measures the VMs concurrently, because
// each hung VM can take seconds.
func (s *Server) addUsage(ctx context.Context, q UsageQuery, vms []metalv1.VM) {
	if !q.Usage {
		return
	}
	var wg sync.WaitGroup
	for i := range vms {
		wg.Go(func() {
			var err error
			vms[i].Usage, err = s.Usage.Usage(ctx, vms[i].ID)
			if err != nil && ctx.Err() == nil {
				s.logger.WarnContext(ctx, "failed to read VM usage", "vm", vms[i].ID, "error", err)
			}
		})
	}
	wg.Wait()
}
