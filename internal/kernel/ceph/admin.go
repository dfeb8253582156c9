package ceph

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os/exec"
	"regexp"
	"slices"
	"strings"
)

// AdminCaps returns the minimal capabilities with which a user can call every method of [Client] for pool, as
// arguments of "ceph auth get-or-create". Ceph cannot restrict the capabilities that a user grants to others,
// so such a user is in effect an administrator of the cluster.
func AdminCaps(pool string) []string {
	return []string{
		"mon", `profile rbd, allow r, allow command "auth get-or-create", allow command "auth ls", allow command "auth rm", allow command "osd blocklist"`,
		"osd", "profile rbd pool=" + pool,
	}
}

// PoolState is what the monitors know about a pool.
type PoolState struct {
	// ClusterID is the cluster's fsid.
	ClusterID string
	// Full is set if the pool accepts no writes, because an OSD is full or the pool has reached its quota. Ceph 16
	// then also blocks every rbd command for a namespace, so only [Client.DiscardData] can free space.
	Full bool
	// AllowsClones is false if the cluster admits clients older than Mimic, which rules out [Client.Clone].
	AllowsClones bool
	// Blocked has the addresses of [Client.Block], sorted.
	Blocked []netip.Addr
}

type osdMap struct {
	FSID         string    `json:"fsid"`
	Flags        []string  `json:"flags_set"`
	OldestClient string    `json:"require_min_compat_client"`
	Pools        []osdPool `json:"pools"`
	// BlockedRanges has the time at which each entry expires.
	BlockedRanges map[string]string `json:"range_blocklist"`
}

type osdPool struct {
	Name  string `json:"pool_name"`
	Flags string `json:"flags_names"`
}

// State asks the monitors about the pool. It returns ErrNotFound if the pool does not exist.
func (c Client) State(ctx context.Context) (PoolState, error) {
	var m osdMap
	if err := c.ceph(ctx, &m, "osd", "dump"); err != nil {
		return PoolState{}, err
	}
	i := slices.IndexFunc(m.Pools, func(p osdPool) bool { return p.Name == c.Pool })
	if i < 0 {
		return PoolState{}, fmt.Errorf("pool %s: %w", c.Pool, ErrNotFound)
	}
	flags := append(strings.Split(m.Pools[i].Flags, ","), m.Flags...)
	beforeMimic := []string{"", "unknown", "argonaut", "bobtail", "firefly", "hammer", "infernalis", "jewel", "kraken", "luminous"}
	return PoolState{
		ClusterID:    m.FSID,
		Full:         slices.Contains(flags, "full") || slices.Contains(flags, "full_quota"),
		AllowsClones: !slices.Contains(beforeMimic, m.OldestClient),
		Blocked:      blockedAddresses(m.BlockedRanges),
	}, nil
}

// Usage is the space of a pool, not counting replicas.
type Usage struct {
	StoredBytes    int64 `json:"stored"`
	AvailableBytes int64 `json:"max_avail"`
	// QuotaBytes is 0 if the pool has no quota.
	QuotaBytes int64 `json:"quota_bytes"`
}

// Usage returns the space of the pool. AvailableBytes respects the quota. The result is zero if the cluster
// runs no manager daemon, which collects these statistics.
func (c Client) Usage(ctx context.Context) (Usage, error) {
	var df struct {
		Pools []struct {
			Name  string `json:"name"`
			Stats Usage  `json:"stats"`
		} `json:"pools"`
	}
	if err := c.ceph(ctx, &df, "df", "detail"); err != nil {
		return Usage{}, err
	}
	var u Usage
	for _, p := range df.Pools {
		if p.Name == c.Pool {
			u = p.Stats
		}
	}
	if u.QuotaBytes > 0 {
		u.AvailableBytes = min(u.AvailableBytes, max(0, u.QuotaBytes-u.StoredBytes))
	}
	return u, nil
}

// Namespaces returns the names of the pool's namespaces. Unlike [Client.State], it needs an OSD to respond.
func (c Client) Namespaces(ctx context.Context) ([]string, error) {
	var list []struct {
		Name string `json:"name"`
	}
	err := c.rbd(ctx, &list, "namespace", "ls", c.Pool)
	var names []string
	for _, namespace := range list {
		names = append(names, namespace.Name)
	}
	return names, denied(err)
}

// EnsureNamespace creates a namespace, unless it exists.
func (c Client) EnsureNamespace(ctx context.Context, namespace string) error {
	if _, err := c.imageNames(ctx, namespace); !errors.Is(err, ErrNotFound) {
		return denied(err)
	}
	return denied(ignore(c.rbd(ctx, nil, "namespace", "create", c.Pool+"/"+namespace), ErrExists))
}

// denied wraps ErrDenied around exit code 1 of an rbd command. That code means either EPERM or a usage error, so the
// command's arguments must be known to be valid.
func denied(err error) error {
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.ExitCode() == 1 {
		return fmt.Errorf("%w: %w", ErrDenied, err)
	}
	return err
}

func ignore(err, harmless error) error {
	if errors.Is(err, harmless) {
		return nil
	}
	return err
}

func (c Client) imageNames(ctx context.Context, namespace string) (names []string, err error) {
	err = c.rbd(ctx, &names, "ls", c.Pool+"/"+namespace)
	return names, err
}

// Cloned reports whether a snapshot of any image in the namespace has a clone.
func (c Client) Cloned(ctx context.Context, namespace string) (bool, error) {
	names, err := c.imageNames(ctx, namespace)
	if err != nil {
		return false, ignore(err, ErrNotFound)
	}
	for _, name := range names {
		var children []struct{}
		err := c.rbd(ctx, &children, "children", "--all", c.Spec(Ref{Namespace: namespace, Image: name}))
		if err != nil || len(children) > 0 {
			return len(children) > 0, err
		}
	}
	return false, nil
}

// EraseNamespace deletes a namespace, if it exists, with its images, their snapshots and its trash. A call that
// was interrupted can be repeated. Only ctx bounds it.
//
// It returns ErrBusy if an image has a clone in another namespace. It also does so, before it deletes anything, if
// an image is open. Ceph considers an image open for 30 seconds after its client has died.
func (c Client) EraseNamespace(ctx context.Context, namespace string) error {
	names, err := c.imageNames(ctx, namespace)
	if err != nil {
		return ignore(err, ErrNotFound)
	}
	for _, name := range names {
		if err := c.checkClosed(ctx, Ref{Namespace: namespace, Image: name}); err != nil {
			return err
		}
	}
	// An image cannot be removed before its clones, so each pass may make more of them removable.
	for {
		removed, err := c.removeImages(ctx, namespace)
		if err == nil {
			return ignore(c.rbd(ctx, nil, "namespace", "rm", c.Pool+"/"+namespace), ErrNotFound)
		}
		if removed == 0 || ctx.Err() != nil {
			return err
		}
	}
}

func (c Client) checkClosed(ctx context.Context, r Ref) error {
	watchers, err := c.watchersOf(ctx, r)
	if len(watchers) > 0 {
		return fmt.Errorf("image %s is open at %s: %w", r.Image, watchers[0], ErrBusy)
	}
	return ignore(err, ErrNotFound)
}

// removeImages tries once to remove each image of a namespace and of its trash. It returns the last failure.
func (c Client) removeImages(ctx context.Context, namespace string) (removed int, failure error) {
	remove := func(purge, rm []string) {
		// If the snapshots remain, the removal fails too.
		_ = c.run(ctx, "rbd", nil, append([]string{"snap", "purge", "--no-progress"}, purge...)...)
		err := c.run(ctx, "rbd", nil, append(rm, "--no-progress")...)
		if err == nil {
			removed++
		} else if !errors.Is(err, ErrNotFound) {
			failure = err
		}
	}
	names, err := c.imageNames(ctx, namespace)
	if err != nil {
		return 0, err
	}
	for _, name := range names {
		spec := c.Spec(Ref{Namespace: namespace, Image: name})
		remove([]string{spec}, []string{"rm", spec})
	}
	var trash []struct {
		ID string `json:"id"`
	}
	if err := c.rbd(ctx, &trash, "trash", "ls", "--all", c.Pool+"/"+namespace); err != nil {
		return removed, err
	}
	for _, image := range trash {
		byID := []string{"--pool=" + c.Pool, "--namespace=" + namespace, "--image-id=" + image.ID}
		remove(byID, append([]string{"trash", "rm", "--force"}, byID...))
	}
	return removed, failure
}

// DiscardData deletes the content of all images in a namespace, which must not be used again. It works in a full pool,
// but does not free what snapshots hold, and has to scan the whole pool. Only ctx bounds it.
func (c Client) DiscardData(ctx context.Context, namespace string) error {
	const objectsPerCommand = 1000
	location := []string{"--pool=" + c.Pool, "--namespace=" + namespace}
	var objects []struct {
		Name string `json:"name"`
	}
	if err := c.run(ctx, "rados", &objects, append([]string{"ls"}, location...)...); err != nil {
		return err
	}
	var names []string
	for _, o := range objects {
		if dataObject.MatchString(o.Name) {
			names = append(names, o.Name)
		}
	}
	for batch := range slices.Chunk(names, objectsPerCommand) {
		if err := c.run(ctx, "rados", nil, slices.Concat([]string{"rm", "--force-full"}, location, batch)...); err != nil {
			return err
		}
	}
	return nil
}

// dataObject is strict, because the holder of a key can name objects freely, and the names become arguments.
var dataObject = regexp.MustCompile(`^rbd_data[.][0-9a-f.]{1,64}$`)
