package server

import (
	"context"
	"fmt"
	"os"
	"time"

	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/cloud/tofu"
)

// cloudPlane holds the components that manage tenants.
type cloudPlane struct {
	tofu        tofu.Binary
	providers   *provider.Registry
	applies     *apply.Service
	snapshots   *etcdarchive.Archive
	controllers *controller.Controllers
}

// applyShutdownGrace is how long a stopping server waits for OpenTofu runs to save their state. A
// run that needs longer continues on its own, and the next server adopts it.
const applyShutdownGrace = 20 * time.Second

func (s *Server) buildCloud(ctx context.Context) (err error) {
	c := &s.cloud
	if c.tofu, err = tofu.Find(ctx, s.config.Tofu); err != nil {
		return err
	}
	if c.providers, err = s.config.providers(); err != nil {
		return err
	}
	blobs, err := s.config.blobs()
	if err != nil {
		return err
	}
	c.snapshots = &etcdarchive.Archive{Blobs: blobs, DeriveKey: s.rootKey.Key}
	publish := func(ctx context.Context) error { return cloudapi.PublishProviders(ctx, s.Store, c.providers.Objects()) }
	if err := s.writeEventually(ctx, publish); err != nil {
		return err
	}
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("locate the freehold binary: %w", err)
	}
	c.applies, err = apply.New(ctx, apply.Config{
		Store: s.Store, Dir: s.config.Data.runs(), Root: s.rootKey, Logger: s.Logger, Listen: s.config.Hooks.Listen,
		Tofu: c.tofu, Mirror: s.config.ProviderMirror, Machines: c.providers, Supervisor: []string{self, "tofu-run"},
		Deadline: s.config.ApplyDeadline, MaxParallel: s.config.ApplyParallel, ProviderAPI: s.serveRun,
		Wake: func(tenant string) { s.controllers.Wake(controller.TenantName, tenant) },
	})
	if err != nil {
		return err
	}
	s.onClose(func() error {
		grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), applyShutdownGrace)
		defer cancel()
		return c.applies.Close(grace)
	})
	s.addHealthCheck("applies", c.applies.Health)

	manager := s.controllers
	if s.config.Hooks.NoCloudControllers {
		manager = nil
	}
	c.controllers, err = controller.New(manager, controller.Config{
		Store: s.Store, Applier: c.applies, Modules: c.providers, Dialer: machineapi.TCP(), Archive: c.snapshots, Logger: s.Logger,
		Timing: cluster.Timing{
			Debounce: s.config.ApplyDebounce, UnreachableAfter: s.config.UnreachableAfter, MachineTimeout: s.config.MachineTimeout,
			Settle: s.config.ChangeSettle, SettleControlPlane: s.config.ChangeSettle,
		},
	})
	if err != nil {
		return err
	}
	s.onClose(func() error { c.controllers.Close(); return nil })
	return nil
}
