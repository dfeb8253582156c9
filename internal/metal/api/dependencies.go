package api

import (
	"context"
	"net/http"
	"net/netip"

	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/host"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// Dependencies are the services behind the handlers. The coordination API uses only Source and Volumes.
type Dependencies struct {
	VMs         VMs
	Volumes     Volumes
	StorageKeys StorageKeys
	Failover    Failover
	Restores    Restores
	Snapshots   Snapshots
	Exports     Exports
	Host        Host
	Consoles    Consoles
	Usage       Usage
	Tokens      Tokens
	Migrations  Migrations
	Source      Source
	Origins     Origins
	// Credentials is nil unless the host has joined a server.
	Credentials Credentials
	// Log returns the recent log of the process.
	Log func() meta.ProcessLog
	// Wake queues a VM for reconciliation.
	Wake func(id string)
	// ProbeAddress returns a *network.ConflictError if something else on the LAN has an IPv4 address.
	ProbeAddress func(ctx context.Context, a netip.Addr) error
	// IsUnmounted is the method of the VM controller.
	IsUnmounted func(ctx context.Context, r *vm.Record, lun int) bool
}

// Credentials keeps the host's certificate and CAs current. See membership.Keeper for the contract.
type Credentials interface {
	Report() *metalv1.HostCredentials
	Renew(request metalv1.CredentialsRenewal)
}

// VMs validates and stores the desired state of VMs. See [vm.Manager] for the contract.
type VMs interface {
	Create(ctx context.Context, id string, spec metalv1.VMSpec) (*vm.Record, error)
	Get(ctx context.Context, id string) (*vm.Record, error)
	List(ctx context.Context) ([]*vm.Record, error)
	SetPower(ctx context.Context, id string, power metalv1.PowerState) (*vm.Record, error)
	Restart(ctx context.Context, id string) (*vm.Record, error)
	SetCompute(ctx context.Context, id string, compute metalv1.Compute) (*vm.Record, error)
	SetDisk(ctx context.Context, id string, disk metalv1.Disk) (*vm.Record, error)
	SetStoragePool(ctx context.Context, id, pool string) (*vm.Record, error)
	SetVolumes(ctx context.Context, id string, volumes []metalv1.VolumeAttachment) (*vm.Record, error)
	SetDevices(ctx context.Context, id string, update metalv1.DeviceUpdate) (*vm.Record, error)
	SetNetwork(ctx context.Context, id string, spec metalv1.NetworkSpec) (*vm.Record, error)
	SetSSHKeys(ctx context.Context, id string, keys []string) (r *vm.Record, applied bool, err error)
	SetMetadata(ctx context.Context, id string, metadata map[string]string) (r *vm.Record, applied bool, err error)
	SetManifest(ctx context.Context, id string, manifest metalv1.Manifest) (*vm.Record, error)
	Delete(ctx context.Context, id string) error
}

// Failover takes over the VMs of lost hosts, and removes stale copies. See failover.Manager for the contract.
type Failover interface {
	Recover(ctx context.Context, id string, recovery metalv1.Recovery) (*vm.Record, error)
	Discard(ctx context.Context, id string) (*vm.Record, error)
	Release(ctx context.Context, id string) (*vm.Record, error)
}

// Volumes manages volumes. See volume.Manager for the contract.
type Volumes interface {
	Create(ctx context.Context, id string, spec metalv1.VolumeSpec) (*metalv1.Volume, error)
	Get(ctx context.Context, id string) (*metalv1.Volume, error)
	List(ctx context.Context) ([]metalv1.Volume, error)
	Update(ctx context.Context, id string, change metalv1.VolumeUpdate) (*metalv1.Volume, error)
	Delete(ctx context.Context, id, move string) error
	Export(ctx context.Context, id string, export metalv1.VolumeExport) (*metalv1.Volume, error)
	Activate(ctx context.Context, id, move string) (*metalv1.Volume, error)
	DescribeExport(ctx context.Context, id string, export metalv1.VolumeExport) (*metalv1.SourceSnapshot, error)
	StreamExport(ctx context.Context, id string, export metalv1.VolumeExport, req metalv1.StreamRequest) (*metalv1.Stream, error)
}

// Snapshots manages VM snapshots. See snapshot.Store for the contract.
type Snapshots interface {
	Create(ctx context.Context, vmID string, memory bool) (metalv1.Snapshot, error)
	Get(ctx context.Context, id string) (metalv1.Snapshot, error)
	Upload(ctx context.Context, id string, u metalv1.SnapshotUpload) (metalv1.Snapshot, error)
	Delete(ctx context.Context, id string) error
}

// Migrations manages the migrations to this host. See [migration.Destination] for the contract.
type Migrations interface {
	Create(ctx context.Context, id string, spec metalv1.MigrationSpec) (*metalv1.Migration, error)
	Get(ctx context.Context, id string) (*metalv1.Migration, error)
	Finish(ctx context.Context, id string, force bool) (*metalv1.Migration, error)
	Cancel(ctx context.Context, id string, force bool) (*metalv1.Migration, error)
	Abort(ctx context.Context, id string, force bool) (*metalv1.Migration, error)
}

// Source serves the migrations from this host. See [migration.Source] for the contract.
type Source interface {
	Lock(ctx context.Context, ref migration.Ref, lock metalv1.SourceLock) (*metalv1.SourceVM, error)
	Snapshot(ctx context.Context, ref migration.Ref, received int) (*metalv1.SourceSnapshot, error)
	Stream(ctx context.Context, ref migration.Ref, req metalv1.StreamRequest) (*metalv1.Stream, error)
	Stop(ctx context.Context, ref migration.Ref, received int) (*metalv1.SourceSnapshot, error)
	Start(ctx context.Context, ref migration.Ref) error
	Destroy(ctx context.Context, ref migration.Ref) error
	Unlock(ctx context.Context, ref migration.Ref) error
	Force(ctx context.Context, id string, finish bool) (*metalv1.Migration, error)
	Withdraw(ctx context.Context, id string) (*metalv1.Migration, error)
}

// Host applies the regional configuration. See [host.Service] for the contract.
type Host interface {
	Sync(ctx context.Context, r host.SyncRequest) (host.SyncResponse, error)
	Report(ctx context.Context) (host.SyncResponse, error)
	Region(ctx context.Context) (metalv1.Region, error)
}

// Consoles opens VM consoles.
type Consoles interface {
	// Open returns a handler that upgrades its request to a WebSocket and serves the console.
	Open(ctx context.Context, g token.Grant) (http.Handler, error)
	// ReadLog returns a page of serial output. See console.Broker for the contract.
	ReadLog(id string, offset int64, tail int) (metalv1.SerialLog, error)
}

// Tokens verifies and consumes console tokens. See [token.Store] for the contract.
type Tokens interface {
	Redeem(ctx context.Context, text string, vmID string, mode metalv1.ConsoleMode) (token.Grant, error)
}
