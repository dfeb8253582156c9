package daemon

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"time"

	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/migration/transfer"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// buildMigrations creates both sides of migrations. The source serves transfers on l.
func (d *daemon) buildMigrations(l net.Listener, capacity vm.Host, tokens *token.Store) (*migration.Destination, *migration.Source, error) {
	d.transfers = &transfer.Server{
		Listener: l, TLS: d.credentials.PeerServer(), Hypervisor: d.hypervisor, Connections: d.connections, Logger: d.logger,
		Ended: func(id string) { d.controllers.Wake(migration.SourceController, id) },
	}
	source := migration.NewSource(migration.SourceConfig{
		Store: d.store, Sender: d.transfers, ExportImage: d.images.Export, CancelLive: d.hypervisor.CancelLive, DiskFault: d.guestDiskFault,
		ReclaimState: func(ctx context.Context, id string) error { return d.failover.ReclaimState(ctx, id) }, // d.failover is not set yet
		ExportDisk: func(ctx context.Context, id string, seal bool) (layers, others []string, err error) {
			err = d.controller.Exclusive(ctx, id, func(ctx context.Context) error {
				// QEMU would pause the guest until its pending requests have completed.
				if err := d.shared.CheckDrain(ctx, id); err != nil {
					if fault, ok := errors.AsType[*vm.RejectedError](err); ok {
						return &vm.RejectedError{Err: vm.ErrConflict, Message: fault.Message}
					}
					return err
				}
				if err := d.exports.EndPresent(ctx, id, "the virtual machine is migrating"); err != nil {
					return err
				}
				for {
					layers, others, err = d.disks.Export(ctx, id, seal)
					if !errors.Is(err, storage.ErrFull) || !d.spare.ReleaseForFiles() {
						return err
					}
				}
			})
			return layers, others, err
		},
		CheckGrant: func(r store.Reader, text string, want token.MigrationGrant) error {
			if !d.cfg.RequireMigrationGrant {
				return nil
			}
			return tokens.CheckMigration(r, text, want)
		},
		Wait: 40 * time.Second, // below the destination's request timeout; it asks again if a guest needs longer
		Now:  time.Now, Logger: d.logger,
	})
	destination := migration.NewDestination(migration.DestinationConfig{
		Store: d.store, Host: capacity, Disks: arrivingDisks{d}, Images: d.images, Peer: d.transferClient().Peer, CheckHardware: d.hypervisor.CheckHardware,
		CheckNetwork: d.network.CheckPath, CheckBridges: d.network.CheckBridges, CheckConnected: d.network.CheckConnected,
		CheckSharedDisks: d.shared.Check,
		HasVolume:        d.volumeFiles.HasData, Wait: 10 * time.Second, Now: time.Now, Logger: d.logger,
	})
	return destination, source, errors.Join(d.controllers.Add(source.Controller()), d.controllers.Add(destination.Controller()))
}

func (d *daemon) transferClient() *transfer.Client {
	return &transfer.Client{TLS: d.peerTLS, Hypervisor: d.hypervisor, RestoreConnections: d.restoreConnections}
}

// connections returns the tracked connections of a VM. Like restoreConnections, it logs a failure
// instead of failing the migration, because most connections resume without their tracking state.
func (d *daemon) connections(ctx context.Context, id string) (all []network.Connection) {
	r, err := vm.Load(ctx, d.store, id)
	if err == nil {
		all, err = d.network.Connections(r.Spec.Slot, r.Spec.Network)
	}
	if err != nil {
		d.logger.WarnContext(ctx, "failed to list the connections of a migrating VM", "vm", id, "error", err)
	}
	return all
}

func (d *daemon) restoreConnections(ctx context.Context, id string, all []network.Connection) {
	r, err := vm.Load(ctx, d.store, id)
	if err == nil {
		err = d.network.RestoreConnections(r.Spec.Slot, r.Spec.Network, all)
	}
	if err != nil {
		d.logger.WarnContext(ctx, "failed to restore the connections of a migrated VM", "vm", id, "error", err)
	}
}

// peerTLS returns the configuration for connecting to another host.
func (d *daemon) peerTLS(serverName string) *tls.Config {
	c := d.credentials.Client(serverName)
	c.VerifyConnection = func(s tls.ConnectionState) error { return pki.AnyNode(s.PeerCertificates[0]) }
	return c
}

// unlessMigrating runs f while holding the VM's lock. It returns vm.ErrConflict for a VM that is
// being migrated, whose layers must stay as they are.
func (d *daemon) unlessMigrating(ctx context.Context, id string, f func(context.Context) error) error {
	return d.exclusiveIf(ctx, id, vm.CheckMutable, func(ctx context.Context, _ *vm.Record) error { return f(ctx) })
}

// exclusiveIf takes the VM's lock and runs f if the VM's record passes check.
func (d *daemon) exclusiveIf(ctx context.Context, id string, check func(*vm.Record) error, f func(context.Context, *vm.Record) error) error {
	return d.controller.Exclusive(ctx, id, func(ctx context.Context) error {
		r, err := vm.Load(ctx, d.store, id)
		if err != nil {
			return err
		}
		if err := check(r); err != nil {
			return err
		}
		return f(ctx, r)
	})
}

// arrivingDisks implements migration.Disks. Its methods take the VM's lock and refuse a VM that is
// being deleted; otherwise an abort could leak a directory or reservation created during teardown.
type arrivingDisks struct{ *daemon }

func (d arrivingDisks) Stage(ctx context.Context, id string, bytes int64) (dir string, err error) {
	err = d.exclusiveIf(ctx, id, checkNotDeleting, func(ctx context.Context, r *vm.Record) error {
		for _, a := range r.Spec.LocalVolumes() {
			if err := d.volumeFiles.Reserve(ctx, a.ID, a.SizeMiB<<20); err != nil {
				return err
			}
		}
		dir, err = d.disks.Stage(ctx, id, bytes)
		return err
	})
	return dir, err
}

func (d arrivingDisks) Install(ctx context.Context, id string, base image.Files, live bool) error {
	return d.exclusiveIf(ctx, id, checkNotDeleting, func(ctx context.Context, r *vm.Record) error {
		return d.disks.Install(ctx, r, base, live)
	})
}

func checkNotDeleting(r *vm.Record) error {
	if r.Deleting() {
		return vm.ErrNotFound
	}
	return nil
}
