package server

import (
	"context"

	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloudprovider"
	"freehold.dev/freehold/internal/cloudprovider/services"
	csistorage "freehold.dev/freehold/internal/cloudprovider/storage"
)

// buildCloudProvider connects the Kubernetes APIs of tenants to Atlas.
func (s *Server) buildCloudProvider(context.Context) error {
	if s.config.Hooks.NoCloudControllers {
		return nil
	}
	timeout := cluster.Timing{}.WithDefaults().APIProbeTimeout
	runner := &cloudprovider.Runner{
		Store: s.Store, Logger: s.Logger,
		Connect: func(ctx context.Context, tenant *cluster.Snapshot) (*kubeprobe.Client, error) {
			return s.cloud.controllers.Access.Kubernetes(ctx, tenant, timeout)
		},
		Controllers: []cloudprovider.Controller{
			services.Controller(),
			cloudprovider.Topology(),
			csistorage.New(csistorage.Config{Store: s.Store, Volumes: volumes.Definition(), VMs: vms.Definition(s.atlas.mesh)}),
		},
	}
	s.workers = append(s.workers, runner.Run)
	return runner.Add(s.controllers)
}
