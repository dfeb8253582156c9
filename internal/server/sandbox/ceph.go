package sandbox

import (
	"context"
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
)

const (
	// cephPoolName names the storage pool, and the cluster's directory in the data directory.
	cephPoolName = "ceph"
	cephSizeMiB  = 32 << 10
)

// startCeph starts the sandbox's Ceph cluster on the gateway's address, which the server and all hosts can reach.
func (r *region) startCeph(ctx context.Context) (*cluster.Cluster, error) {
	return cluster.Start(ctx, cluster.Options{Dir: r.cephDir, Address: r.address(gatewayAddress), SizeMiB: cephSizeMiB, Persistent: true})
}

// createCephPool creates the storage pool, unless it exists.
func createCephPool(ctx context.Context, c *client.Client, access ceph.Client) error {
	pool := &atlasv1.StoragePool{Metadata: meta.Metadata{Name: cephPoolName}}
	pool.Spec.Driver = atlasv1.DriverCeph
	pool.Spec.Ceph = &atlasv1.CephPool{Monitors: access.Monitors, Pool: access.Pool, User: access.User, Key: access.Key}
	if err := createIfMissing(ctx, client.StoragePools(c), pool); err != nil {
		return fmt.Errorf("create storage pool %s: %w", cephPoolName, err)
	}
	return nil
}
