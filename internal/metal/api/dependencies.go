package api

import (
	"context"
	"net/http"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/host"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// Dependencies are the services behind the handlers. The coordination API uses none of them.
type Dependencies struct {
	VMs       VMs
	Snapshots Snapshots
	Host      Host
	Consoles  Consoles
	Usage     Usage
	Tokens    Tokens
	// Wake queues a VM for reconciliation.
	Wake func(id string)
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
	SetNetwork(ctx context.Context, id string, spec metalv1.NetworkSpec) (*vm.Record, error)
	SetSSHKeys(ctx context.Context, id string, keys []string) (r *vm.Record, applied bool, err error)
	SetMetadata(ctx context.Context, id string, metadata map[string]string) (r *vm.Record, applied bool, err error)
	Delete(ctx context.Context, id string) error
}

// Snapshots manages VM snapshots. See snapshot.Store for the contract.
type Snapshots interface {
	Create(ctx context.Context, vmID string, memory bool) (metalv1.Snapshot, error)
	Get(ctx context.Context, id string) (metalv1.Snapshot, error)
	Upload(ctx context.Context, id string, u metalv1.SnapshotUpload) (metalv1.Snapshot, error)
	Delete(ctx context.Context, id string) error
}

// Host applies the regional configuration. See [host.Service] for the contract.
type Host interface {
	Sync(ctx context.Context, r host.SyncRequest) (host.SyncResponse, error)
}

// Consoles opens VM consoles.
type Consoles interface {
	// Open returns a handler that upgrades its request to a WebSocket and serves the console.
	Open(ctx context.Context, g token.Grant) (http.Handler, error)
}

// Tokens verifies and consumes console tokens. See [token.Store] for the contract.
type Tokens interface {
	Redeem(ctx context.Context, text string, vmID string, mode metalv1.ConsoleMode) (token.Grant, error)
}
