package server

import (
	"context"
	"fmt"
	"net/netip"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/hosts"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/atlas/streamnodes"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
)

// atlasPlane holds the components that manage VMs.
type atlasPlane struct {
	mesh    netip.Prefix
	ca      *hosts.CA
	connect atlas.Connect
	signer  metal.Signer
	images  *images.Service

	streamNodes *streamnodes.Service
}

// atlasResources returns the kinds of Atlas. See [Server.resources].
func (s *Server) atlasResources() resource.Registry {
	return resource.Registry{
		hosts.Definition(),
		hosts.TokenDefinition(),
		images.ImageDefinition(),
		images.SnapshotDefinition(),
		addresses.Pools(s.atlas.mesh),
		ownedAddresses(addresses.Reserved()),
		admitStreamNodes(s, ownedVMs(vms.Definition(s.atlas.mesh))),
		migrations.Definition(),
	}
}

func (s *Server) buildAtlas(ctx context.Context) error {
	if err := s.setMesh(ctx); err != nil {
		return fmt.Errorf("--mesh-prefix: %w", err)
	}
	s.connectHosts()
	if err := s.storeImages(); err != nil {
		return err
	}
	mover := migrations.New(migrations.Config{
		Store: s.Store, Connect: s.atlas.connect, Signer: s.atlas.signer, CanDisrupt: newControlPlaneGuard().canDisrupt,
	})
	if err := mover.Add(s.controllers); err != nil {
		return err
	}
	if err := s.buildStreamNodes(); err != nil {
		return err
	}
	machines := vms.New(vms.Config{
		Store: s.Store, Connect: s.atlas.connect, Mesh: s.atlas.mesh, ImageSpec: s.atlas.images.ImageSpec, UserData: s.atlas.streamNodes.UserData,
	})
	if err := machines.Add(s.controllers); err != nil {
		return err
	}
	return s.syncHosts(machines.Observe)
}

// connectHosts sets up the server's credentials for hosts.
func (s *Server) connectHosts() {
	s.atlas.ca = hosts.NewCA(s.Store, s.rootKey)
	s.atlas.signer = hosts.NewSigner(s.rootKey)
	s.atlas.connect = s.config.Hooks.Connect
	if s.atlas.connect == nil {
		connector := hosts.NewConnector(s.atlas.ca)
		s.atlas.connect = connector.Connect
		s.onClose(connector.Close)
	}
}

// storeImages adds the controllers of images and snapshots.
func (s *Server) storeImages() error {
	blobs, err := s.config.blobs()
	if err != nil {
		return err
	}
	s.atlas.images = images.New(images.Config{
		Store: audited(s.Store), Blobs: blobs, SigningKey: s.rootKey.Key("freehold atlas url signing key"), Connect: s.atlas.connect,
	})
	return s.atlas.images.Add(s.controllers)
}

// syncHosts adds the controllers of hosts and their tokens. See [hosts.Config] for observe.
func (s *Server) syncHosts(observe func(host string, vms []metalv1.VMReport)) error {
	syncer := hosts.NewSyncer(hosts.Config{
		Store: s.Store, Connect: s.atlas.connect, Logger: s.Logger, Mesh: s.atlas.mesh, TrustedKey: s.atlas.signer.TrustedKey(), Observe: observe,
	})
	s.workers = append(s.workers, syncer.Run)
	return hosts.TokenCollector{Store: s.Store}.Add(s.controllers)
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
	vms.Register(api, vms.Routes{Store: s.Store, Connect: s.atlas.connect, Signer: s.atlas.signer})
	s.atlas.images.Register(api)
	s.atlas.streamNodes.Register(api)
}
