package atlastest

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
)

// CephKey is the only key that the simulated Ceph cluster accepts from a server.
const CephKey = "AQCynTtrcyOjNRAAb+7uQrpVtHZRUQJoUNypuQ=="

// CephFaults is what is wrong with the simulated Ceph cluster. The zero value is healthy.
type CephFaults struct {
	// Down makes all commands time out, and OSDsDown those that need more than the monitors.
	Down, OSDsDown bool
	// Full applies to all RADOS pools, and FullPool names a single one.
	Full     bool
	FullPool string
	// ReadOnlyUsers removes the capabilities to create and delete users.
	ReadOnlyUsers bool
	// IgnoreBlocks makes the monitors accept an address for the blocklist without listing it.
	IgnoreBlocks bool
	// ClusterID replaces the cluster's ID.
	ClusterID string
}

func (f CephFaults) isFull(pool string) bool { return f.Full || f.FullPool == pool }

// cephCluster is the region's Ceph cluster, in which every pool exists. The region's mutex guards it.
type cephCluster struct {
	faults CephFaults
	// namespaces is keyed by POOL/NAMESPACE. The value is the digest of a boot disk's image, "data" for other content, or "".
	namespaces map[string]string
	users      map[string]cephUser
	changes    int

	server   netip.Addr
	blocked  map[netip.Addr]bool
	watchers []*session
	// These are keyed like namespaces.
	disks   map[string]*sharedDisk
	records map[string]*record
}

func newCephCluster() cephCluster {
	return cephCluster{
		namespaces: map[string]string{}, users: map[string]cephUser{}, server: netip.MustParseAddr("172.17.0.1"),
		blocked: map[netip.Addr]bool{}, disks: map[string]*sharedDisk{}, records: map[string]*record{},
	}
}

type cephUser struct {
	ceph.Access
	pool, key string
}

// SetCephFaults replaces the faults of the Ceph cluster.
func (r *Region) SetCephFaults(f CephFaults) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ceph.faults = f
}

// CephContent returns the sorted namespaces, as POOL/NAMESPACE, and users of the Ceph cluster, and the number of
// commands that were meant to change its users.
func (r *Region) CephContent() (namespaces, users []string, changes int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Sorted(maps.Keys(r.ceph.namespaces)), slices.Sorted(maps.Keys(r.ceph.users)), r.ceph.changes
}

// CephClient has the methods of [ceph.Client] that a server needs. It fails the test if a namespace is erased while
// a host has a disk in it and a valid key.
type CephClient struct {
	region *Region
	client ceph.Client
}

// OpenCeph returns a client of the region's Ceph cluster.
func (r *Region) OpenCeph(client ceph.Client) *CephClient { return &CephClient{r, client} }

type commandKind int

const (
	readMonitors commandKind = iota
	writeMonitors
	readOSDs
	useNamespace // blocks in a full pool
)

// run takes as long as a command, and calls f with the region locked unless the command fails.
func (c *CephClient) run(ctx context.Context, kind commandKind, f func(*cephCluster) error) error {
	r := c.region
	r.mu.Lock()
	faults := r.ceph.faults
	r.mu.Unlock()
	delay, failure := 200*time.Millisecond, error(nil)
	if faults.Down || (faults.OSDsDown && kind >= readOSDs) || (faults.isFull(c.client.Pool) && kind == useNamespace) {
		delay, failure = ceph.Timeout, ceph.ErrUnavailable
	} else if c.client.Key != CephKey || (faults.ReadOnlyUsers && kind == writeMonitors) {
		failure = ceph.ErrDenied
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(delay):
	}
	if failure != nil {
		return failure
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if kind == writeMonitors {
		r.ceph.changes++
	}
	if kind >= readOSDs && r.ceph.blocked[r.ceph.server] {
		return ceph.ErrBlocked
	}
	r.runGuests()
	defer r.runGuests()
	return f(&r.ceph)
}

func (c *CephClient) path(namespace string) string { return c.client.Pool + "/" + namespace }

// State simulates [ceph.Client.State].
func (c *CephClient) State(ctx context.Context) (state ceph.PoolState, err error) {
	err = c.run(ctx, readMonitors, func(cluster *cephCluster) error {
		state = ceph.PoolState{ClusterID: "cluster" + cluster.faults.ClusterID, Full: cluster.faults.isFull(c.client.Pool), AllowsClones: true}
		state.Blocked = cluster.blockedAddresses()
		return nil
	})
	return state, err
}

// Usage simulates [ceph.Client.Usage]. The pool has about 1 TiB left.
func (c *CephClient) Usage(ctx context.Context) (ceph.Usage, error) {
	usage := ceph.Usage{AvailableBytes: 1<<40 + int64(time.Now().Minute())<<20}
	return usage, c.run(ctx, readMonitors, func(*cephCluster) error { return nil })
}

// Namespaces simulates [ceph.Client.Namespaces].
func (c *CephClient) Namespaces(ctx context.Context) (names []string, err error) {
	err = c.run(ctx, readOSDs, func(cluster *cephCluster) error {
		for path := range cluster.namespaces {
			if name, inPool := strings.CutPrefix(path, c.path("")); inPool {
				names = append(names, name)
			}
		}
		return nil
	})
	return names, err
}

// EnsureNamespace simulates [ceph.Client.EnsureNamespace].
func (c *CephClient) EnsureNamespace(ctx context.Context, namespace string) error {
	return c.run(ctx, useNamespace, func(cluster *cephCluster) error {
		if _, exists := cluster.namespaces[c.path(namespace)]; exists {
			return nil
		}
		cluster.namespaces[c.path(namespace)] = ""
		return nil
	})
}

// EraseNamespace simulates [ceph.Client.EraseNamespace].
func (c *CephClient) EraseNamespace(ctx context.Context, namespace string) error {
	return c.run(ctx, useNamespace, func(cluster *cephCluster) error {
		c.checkUnused(namespace)
		delete(cluster.namespaces, c.path(namespace))
		delete(cluster.disks, c.path(namespace))
		return nil
	})
}

// DiscardData simulates [ceph.Client.DiscardData]. The pool stays full.
func (c *CephClient) DiscardData(ctx context.Context, namespace string) error {
	return c.run(ctx, readOSDs, func(*cephCluster) error {
		c.checkUnused(namespace)
		return nil
	})
}

func (c *CephClient) checkUnused(namespace string) {
	for _, h := range c.region.hosts {
		for id, key := range h.keys {
			if id.namespace == namespace && key.Pool == c.client.Pool && h.uses(id) && h.hasKey(id) {
				c.region.t.Errorf("namespace %s was erased while host %s was using it", namespace, h.Name)
			}
		}
	}
}

// List simulates [ceph.Client.List] for the namespace of an image or a volume.
func (c *CephClient) List(ctx context.Context, namespace string) (images []ceph.Image, err error) {
	err = c.run(ctx, useNamespace, func(cluster *cephCluster) error {
		content, exists := cluster.namespaces[c.path(namespace)]
		if !exists {
			return ceph.ErrNotFound
		}
		switch {
		case content == "":
		case strings.HasPrefix(namespace, metalv1.VolumeNamespacePrefix):
			images = []ceph.Image{{Namespace: namespace, Image: metalv1.DiskImagePrefix + "0"}}
		default:
			images = []ceph.Image{{Namespace: namespace, Image: metalv1.BaseImage, Snapshot: metalv1.BaseImage}}
		}
		return nil
	})
	return images, err
}

// Cloned simulates [ceph.Client.Cloned].
func (c *CephClient) Cloned(ctx context.Context, namespace string) (cloned bool, err error) {
	err = c.run(ctx, useNamespace, func(cluster *cephCluster) error {
		for _, content := range cluster.namespaces {
			cloned = cloned || metalv1.ImageNamespace(content) == namespace
		}
		return nil
	})
	return cloned, err
}

// Rename simulates [ceph.Client.Rename] for a base image.
func (c *CephClient) Rename(ctx context.Context, from, _ ceph.Ref) error {
	return c.run(ctx, useNamespace, func(cluster *cephCluster) error {
		cluster.namespaces[c.path(from.Namespace)] = ""
		return nil
	})
}

// Users simulates [ceph.Client.Users].
func (c *CephClient) Users(ctx context.Context) (users []ceph.User, err error) {
	err = c.run(ctx, readMonitors, func(cluster *cephCluster) error {
		for name, u := range cluster.users {
			if u.pool == c.client.Pool {
				users = append(users, ceph.User{Name: name, Namespace: u.Namespace, Digest: ceph.KeyDigest(u.key), From: u.From})
			}
		}
		return nil
	})
	return users, err
}

// EnsureUser simulates [ceph.Client.EnsureUser].
func (c *CephClient) EnsureUser(ctx context.Context, name string, access ceph.Access) (key string, err error) {
	err = c.run(ctx, writeMonitors, func(cluster *cephCluster) error {
		if _, exists := cluster.users[name]; !exists {
			cluster.users[name] = cephUser{access, c.client.Pool, base64.StdEncoding.EncodeToString([]byte(rand.Text() + "ab"))}
		}
		if cluster.users[name].Access != access {
			return ceph.ErrExists
		}
		key = cluster.users[name].key
		return nil
	})
	return key, err
}

// RemoveUser simulates [ceph.Client.RemoveUser].
func (c *CephClient) RemoveUser(ctx context.Context, name string) error {
	return c.run(ctx, writeMonitors, func(cluster *cephCluster) error {
		delete(cluster.users, name)
		return nil
	})
}
