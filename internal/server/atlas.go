package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/backups"
	"freehold.dev/freehold/internal/atlas/failover"
	"freehold.dev/freehold/internal/atlas/hosts"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/atlas/loadbalancers"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/atlas/networks"
	"freehold.dev/freehold/internal/atlas/pools"
	"freehold.dev/freehold/internal/atlas/restores"
	"freehold.dev/freehold/internal/atlas/snapshots"
	"freehold.dev/freehold/internal/atlas/streamnodes"
	"freehold.dev/freehold/internal/atlas/usage"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/atlas/volumes"
	csistorage "freehold.dev/freehold/internal/cloudprovider/storage"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/system"
)

// atlasPlane holds the components that manage VMs.
type atlasPlane struct {
	mesh    netip.Prefix
	ca      *hosts.CA
	rotator *hosts.Rotator
	connect atlas.Connect
	signer  metal.Signer
	images  *images.Service
	vms     *vms.Controller
	usage   *usage.Service
	backups *backups.Service

	streamNodes *streamnodes.Service
}

// atlasResources returns the kinds of Atlas. See [Server.resources].
func (s *Server) atlasResources() resource.Registry {
	return resource.Registry{
		hosts.Definition(),
		hosts.TokenDefinition(),
		withoutMachineImages(images.ImageDefinition()),
		snapshots.Definition(),
		addresses.Pools(s.atlas.mesh),
		ownedAddresses(addresses.Reserved()),
		networks.Definition(),
		ownedBalancers(loadbalancers.Definition()),
		pools.Definition(s.rootKey),
		csistorage.Guard(volumes.Definition()),
		vms.SSHKeyDefinition(keyOwner),
		admitStreamNodes(s, withSavedKeys(ownedVMs(vms.Definition(s.atlas.mesh)))),
		migrations.Definition(),
		backups.Definition(s.config.blobWarning()),
		backups.Policies(s.config.blobWarning()),
		restores.Definition(checkNoMachine),
	}
}

func (s *Server) buildAtlas(ctx context.Context) error {
	if err := s.setMesh(ctx); err != nil {
		return fmt.Errorf("--mesh-prefix: %w", err)
	}
	s.connectHosts(ctx)
	if err := s.manageRegionCA(); err != nil {
		return err
	}
	if err := s.storeImages(); err != nil {
		return err
	}
	if err := s.storeBackups(); err != nil {
		return err
	}
	if err := s.buildStreamNodes(); err != nil {
		return err
	}
	storage, err := s.managePools(ctx)
	if err != nil {
		return err
	}
	machines := vms.New(vms.Config{
		Store: s.Store, Connect: s.atlas.connect, Mesh: s.atlas.mesh, ImageSpec: s.atlas.images.ImageSpec, UserData: s.atlas.streamNodes.UserData,
		Ownership: vmOwnership, Erase: storage.Erase, KeyHolders: storage.KeyHolders,
	})
	s.atlas.vms = machines
	if err := errors.Join(machines.Add(s.controllers), networks.Controller{Store: s.Store}.Add(s.controllers)); err != nil {
		return err
	}
	disks := volumes.New(volumes.Config{Store: s.Store, Connect: s.atlas.connect, Hold: machines.Hold, Erase: storage.Erase})
	if err := disks.Add(s.controllers); err != nil {
		return err
	}
	balancers := &loadbalancers.Controller{
		Store: s.Store, Logger: s.Logger, Mesh: s.atlas.mesh, RecordKeys: s.recordKeys("freehold atlas load balancer key"), OwnerExists: isTenantUID,
	}
	if err := balancers.Add(s.controllers); err != nil {
		return err
	}
	syncer := s.newSyncer(machines, disks, balancers)
	s.atlas.usage = &usage.Service{Store: s.Store, Connect: s.atlas.connect, Logger: s.Logger}
	s.workers = append(s.workers, syncer.Run, s.atlas.usage.Run)
	if err := s.restoreVMs(syncer); err != nil {
		return err
	}
	guard := newMoveGuard(s.Store)
	mover := migrations.New(migrations.Config{
		Store: s.Store, Connect: s.atlas.connect, Signer: s.atlas.signer, CanDisrupt: guard.canDisrupt, Started: guard.started,
		Informed: syncer.Informed, Hold: machines.Hold,
	})
	return errors.Join(mover.Add(s.controllers), guard.add(s.controllers), syncer.Add(s.controllers), hosts.TokenCollector{Store: s.Store}.Add(s.controllers))
}

// connectHosts sets up the server's credentials for hosts.
func (s *Server) connectHosts(ctx context.Context) {
	s.atlas.ca = hosts.NewCA(s.Store, s.rootKey)
	if err := s.atlas.ca.Ensure(ctx); err != nil { // the server must start even if its disk is full
		s.Logger.WarnContext(ctx, "cannot prepare the regional CA; will retry when a host joins", "error", err)
	}
	s.atlas.signer = hosts.NewSigner(s.rootKey)
	s.atlas.connect = s.config.Hooks.Connect
	if s.atlas.connect == nil {
		connector := hosts.NewConnector(s.atlas.ca)
		s.atlas.connect = connector.Connect
		s.onClose(connector.Close)
	}
}

// manageRegionCA adds the controller that rotates the regional CA, and the warnings about that CA.
func (s *Server) manageRegionCA() error {
	s.atlas.rotator = &hosts.Rotator{CA: s.atlas.ca, Logger: s.Logger}
	s.health.Add(system.Checker{Name: "region-ca", Check: s.atlas.rotator.Health})
	s.metrics.MustRegister(s.atlas.rotator.ExpiryGauge())
	return s.atlas.rotator.Add(s.controllers)
}

// managePools adds the controllers of storage pools and of failover.
func (s *Server) managePools(ctx context.Context) (*pools.Controller, error) {
	if err := pools.EnsureDefault(ctx, s.Store); err != nil { // the server must start even if its disk is full
		s.Logger.WarnContext(ctx, "cannot store the built-in storage pool; it is usable, but not listed until the next start", "error", err)
	}
	cfg := pools.Config{Store: s.Store, Connect: s.atlas.connect, Sealer: s.rootKey, RootFS: vms.RootFS, Open: s.config.Hooks.OpenCeph, StepDown: s.stepDown}
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		cfg.Installation, err = secrets.InstallationID(r)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read installation ID: %w", err)
	}
	controller := pools.New(cfg)
	fencer := failover.New(failover.Config{Store: s.Store, Connect: s.atlas.connect, Storage: controller, Logger: s.Logger})
	return controller, errors.Join(controller.Add(s.controllers), fencer.Add(s.controllers))
}

// storeImages adds the controllers of images, and that of interrupted uploads.
func (s *Server) storeImages() error {
	blobs, err := s.config.blobs()
	if err != nil {
		return err
	}
	s.atlas.images = images.New(images.Config{
		Store: audited(s.Store), Blobs: imageBlobs{blobs, s.backupRoom}, Mirror: s.config.ImageMirror,
		SigningKey: s.rootKey.Key("freehold atlas url signing key"), Connect: s.atlas.connect,
	})
	return errors.Join(s.atlas.images.Add(s.controllers), s.collectLeftovers(blobs))
}

// restoreVMs adds the controllers of snapshots and restores.
func (s *Server) restoreVMs(syncer *hosts.Syncer) error {
	restorer := restores.New(restores.Config{
		Store: s.Store, Connect: s.atlas.connect, Mesh: s.atlas.mesh, OpenBackup: s.atlas.backups.Open, StoreFile: s.atlas.images.StoreFile,
		Informed: syncer.Informed, Hold: s.atlas.vms.Hold, Guard: checkNoMachine,
	})
	return errors.Join(restorer.Add(s.controllers), snapshots.New(s.Store, s.atlas.connect).Add(s.controllers))
}

// newSyncer returns the syncer of hosts, which passes their reports to the controllers.
func (s *Server) newSyncer(machines *vms.Controller, disks *volumes.Controller, balancers hosts.Balancers) *hosts.Syncer {
	return hosts.NewSyncer(hosts.Config{
		Store: s.Store, Connect: s.atlas.connect, Logger: s.Logger, Mesh: s.atlas.mesh, Observe: machines.Observe, ObserveVolumes: disks.Observe,
		CA: s.atlas.ca, Version: s.config.Version,
		TrustedKey: s.atlas.signer.TrustedKey(), RosterKeys: s.recordKeys("freehold atlas roster key"), Balancers: balancers,
		Endpoints: func(ctx context.Context, publish func([]metalv1.ManagementEndpoints)) error {
			return followTalosEndpoints(ctx, s.Store, s.Logger, s.atlas.mesh, publish)
		},
	})
}

func (s *Server) recordKeys(use string) atlas.RecordKeys {
	return atlas.RecordKeys{Current: s.rootKey.Key(use), Retired: s.rootKey.RetiredKeys(use)}
}

func (s *Server) setMesh(ctx context.Context) (err error) {
	if s.atlas.mesh, err = addresses.ParseMesh(s.config.MeshPrefix); err != nil {
		return err
	}
	return addresses.SetMesh(ctx, s.Store, s.atlas.mesh)
}

// serveAtlas registers the routes that the kinds' definitions do not generate.
func (s *Server) serveAtlas(api *rest.API) {
	hosts.Register(api, audited(s.Store), s.atlas.ca, s.atlas.mesh)
	s.atlas.rotator.Register(api)
	hosts.RegisterLog(api, s.Store, s.atlas.connect)
	vms.Register(api, vms.Routes{Store: s.Store, Connect: s.atlas.connect, Signer: s.atlas.signer})
	vms.RegisterAddressMove(api, audited(s.Store), checkMachineAddress)
	failover.Register(api, s.Store, s.soleAddresses)
	s.atlas.usage.Register(api)
	s.atlas.images.Register(api)
	s.atlas.backups.Register(api, identityapi.Caller)
	s.atlas.streamNodes.Register(api)
}

// soleAddresses returns the addresses of this machine, unless the server has replicas or its hosts are simulated.
func (s *Server) soleAddresses() (addresses []netip.Addr, _ error) {
	if s.config.DatabaseURL != "" || s.config.Hooks.Connect != nil {
		return nil, nil
	}
	configured, err := net.InterfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("list the server's addresses: %w", err)
	}
	for _, a := range configured {
		if prefix, err := netip.ParsePrefix(a.String()); err == nil {
			addresses = append(addresses, prefix.Addr())
		}
	}
	return addresses, nil
}
