package server

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloud"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/cloud/tofu"
	csistorage "freehold.dev/freehold/internal/cloudprovider/storage"
	"freehold.dev/freehold/internal/kernel/store"
)

// cloudPlane holds the components that manage tenants.
type cloudPlane struct {
	snapshots   *etcdarchive.Archive
	controllers *controller.Controllers
}

// Surplus implements [cloudapi.Planner] with the controllers, which are built after the resource kinds.
func (c *cloudPlane) Surplus(s *cluster.Snapshot) []*cloud.Machine { return c.controllers.Surplus(s) }

// RecordScaleDowns implements [cloudapi.Planner].
func (c *cloudPlane) RecordScaleDowns(tx store.Tx, s *cluster.Snapshot) error {
	return c.controllers.RecordScaleDowns(tx, s)
}

// Reboots implements [cloudapi.Planner].
func (c *cloudPlane) Reboots(ctx context.Context, s *cluster.Snapshot) map[string]string {
	return c.controllers.Reboots(ctx, s)
}

// applyShutdownGrace is how long a stopping server waits for OpenTofu runs to save their state. A
// run that needs longer continues on its own, and the next server adopts it.
const applyShutdownGrace = 20 * time.Second

// buildApplies starts the service that runs OpenTofu. Every replica has one, because a run outlasts
// the term of the leader that started it.
func (s *Server) buildApplies(ctx context.Context) error {
	binary, err := tofu.Find(ctx, s.config.Tofu)
	if err != nil {
		return err
	}
	s.status.OpenTofu = binary.Version
	if s.providers, err = s.config.providers(); err != nil {
		return err
	}
	publish := func(ctx context.Context) error { return cloudapi.PublishProviders(ctx, s.Store, s.providers.Objects()) }
	if err := s.writeEventually(ctx, publish); err != nil {
		return err
	}
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("locate the freehold binary: %w", err)
	}
	config := apply.Config{
		Store: s.Store, Dir: s.config.Data.runs(), Root: s.rootKey, Logger: s.Logger, Listen: s.config.Hooks.Listen,
		Tofu: binary, Mirror: s.config.ProviderMirror, Machines: s.providers, Supervisor: []string{self, "tofu-run"},
		Deadline: s.config.ApplyDeadline, MaxParallel: s.config.ApplyParallel, ProviderAPI: s.serveRun, Wake: s.wakeTenant,
		CheckSpace: s.config.Data.checkRunSpace,
	}
	if s.replica != nil {
		config.Replica = s.replica.name
	}
	if s.applies, err = apply.New(ctx, config); err != nil {
		return err
	}
	s.onClose(func() error {
		grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), applyShutdownGrace)
		defer cancel()
		return s.applies.Close(grace)
	})
	s.addHealthCheck("applies", s.applies.Health)
	return nil
}

// wakeTenant wakes the tenant controller if this process runs it. Otherwise it does nothing, because
// a controller reconciles every tenant when it starts.
func (s *Server) wakeTenant(tenant string) {
	var leader *Server
	if s.replica != nil {
		leader = s.replica.leader.Load()
	} else if s.apiBuilt.Load() {
		leader = s
	}
	if leader != nil {
		leader.controllers.Wake(controller.TenantName, tenant)
	}
}

func (s *Server) cloudRules() cloud.Rules {
	return cloud.Rules{Talos: cloudapi.TalosRules{}, Providers: s.providers, Mirror: s.config.ImageMirror, VMImage: s.vmImage}
}

// vmImage implements [cloud.Rules.VMImage]. It trusts the source of an image more than its name.
func (s *Server) vmImage(r store.Reader, config json.RawMessage) (cloud.VMImage, error) {
	name := s.providers.VMImage(config)
	if name == "" {
		return cloud.VMImage{}, nil
	}
	stored, err := atlas.Lookup(r, atlas.Images, name)
	if err != nil {
		return cloud.VMImage{}, fmt.Errorf("read image %s: %w", name, err)
	}
	var source string
	if stored != nil {
		source = stored.Spec.Catalog
		if stored.Spec.RootFS != nil {
			source = stored.Spec.RootFS.URL
		}
	}
	version := cmp.Or(talosVersionIn(source), talosVersionIn(name))
	return cloud.VMImage{Name: name, TalosVersion: version, Default: name == s.providers.VMImage(nil)}, nil
}

// talosVersion matches the versions in names like my-talos-v1.12.6, and in the URLs of published images.
var talosVersion = regexp.MustCompile(`talos-v?(1\.\d+\.\d+)|/v(1\.\d+\.\d+)[^/]*/nocloud-`)

// talosVersionIn returns the Talos version in the name or URL of an image, or "".
func talosVersionIn(text string) string {
	match := talosVersion.FindStringSubmatch(text)
	if match == nil {
		return ""
	}
	return cmp.Or(match[1], match[2])
}

func (s *Server) buildCloud(context.Context) error {
	blobs, err := s.config.blobs()
	if err != nil {
		return err
	}
	c := &s.cloud
	c.snapshots = &etcdarchive.Archive{Blobs: blobs, DeriveKey: s.rootKey.Key, RetiredKeys: s.rootKey.RetiredKeys}
	manager := s.controllers
	if s.config.Hooks.NoCloudControllers {
		manager = nil
	}
	c.controllers, err = controller.New(manager, controller.Config{
		Store: s.Store, Applier: s.applies, Modules: s.providers, Dialer: machineapi.TCP(), Archive: c.snapshots, Logger: s.Logger,
		CheckProtection: s.resources().CheckProtection, Instances: ownedInstances, Region: tenantRegion{}, Rules: s.cloudRules(),
		BuiltinAddons: csistorage.Addons(s.config.Version),
		Timing: cluster.Timing{
			Debounce: s.config.ApplyDebounce, UnreachableAfter: s.config.UnreachableAfter, MachineTimeout: s.config.MachineTimeout,
			Settle: s.config.ChangeSettle, SettleControlPlane: s.config.ChangeSettle, SettleKubelet: s.config.ChangeSettle,
		},
	})
	if err != nil {
		return err
	}
	s.onClose(func() error {
		c.controllers.Close()
		return nil
	})
	return nil
}
