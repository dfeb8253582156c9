package pools

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	hostTimeout = 8 * time.Second
	// keyPoll is how often a host's keys are checked while they depend on something that causes no event.
	keyPoll = 5 * time.Second
	// keyBatch is how many keys of a host change at once. Ceph's monitors commit only about once a second, and
	// a failover needs many keys within [atlas.KeyPatience].
	keyBatch = 8
)

// keyRun is one reconcile of the keys of one host for one pool.
type keyRun struct {
	*openPool
	host *atlas.Host
	// client has a new fence, so no request of an earlier run can take effect once it has listed the keys.
	client *metal.Client
}

// reconcileKeys handles the key POOL/HOST. Each audit of the pool queues it again.
func (c *Controller) reconcileKeys(ctx context.Context, key string) (reconcile.Result, error) {
	poolName, hostName, _ := strings.Cut(key, "/")
	s, err := c.open(ctx, poolName)
	if s == nil {
		return reconcile.Result{}, err
	}
	revokeErr := s.revokeImporters(ctx, hostName)
	result, err := s.updateKeys(ctx, hostName)
	return result, cmp.Or(err, reconcile.Expected(revokeErr))
}

// KeyHolders returns the hosts for which this installation has a Ceph user with access to a namespace. known is false
// until the pool's users have been listed. It does not block.
func (c *Controller) KeyHolders(pool, namespace string) (hosts []string, known bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, state := range c.states {
		if state.name != pool || state.users == nil {
			continue
		}
		known = true
		for _, u := range state.users {
			h, _ := holderOf(u.Name)
			if u.Namespace == namespace && h.installation == c.cfg.Installation {
				hosts = append(hosts, h.host)
			}
		}
	}
	return hosts, known
}

// revokeImporters revokes the host's users for the images that have been imported, whether or not it responds. They
// can write to what other hosts' boot disks are cloned from.
func (s *openPool) revokeImporters(ctx context.Context, host string) error {
	if s.unusable() != "" || s.info.Full {
		return nil
	}
	for _, u := range s.knownUsers() {
		h, _ := holderOf(u.Name)
		if h.installation != s.cfg.Installation || h.host != host || !strings.HasPrefix(u.Namespace, metalv1.ImageNamespacePrefix) {
			continue
		}
		imported, err := s.hasBase(ctx, u.Namespace)
		if imported {
			err = s.revoke(ctx, u.Name)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (s *openPool) updateKeys(ctx context.Context, hostName string) (reconcile.Result, error) {
	host, err := atlas.Load(ctx, s.cfg.Store, atlas.Hosts, hostName)
	switch {
	case err != nil:
		return reconcile.Result{}, fmt.Errorf("get host %s: %w", hostName, err)
	case host == nil:
		return reconcile.Result{}, reconcile.Expected(s.revokeRemoved(ctx, hostName))
	case !atlas.HostResponds(host):
		return reconcile.Result{}, nil
	}
	r := &keyRun{openPool: s, host: host, client: s.cfg.Connect(host).WithFence(metal.NewFence())}
	result, err := r.reconcile(ctx)
	if err != nil {
		return result, reconcile.Expected(fmt.Errorf("update the keys of host %s for storage pool %s: %w", hostName, s.pool.Name, err))
	}
	return result, nil
}

func (r *keyRun) reconcile(ctx context.Context) (reconcile.Result, error) {
	facts := &keyFacts{
		installation: r.cfg.Installation, storagePool: r.pool.Name, host: r.host.Name, joined: max(0, r.host.Status.RegisteredAt.Unix()),
		pool: r.pool.Spec.Ceph.Pool, monitors: monitorsOf(r.pool.Spec.Ceph),
	}
	var err error
	facts.has, err = r.listKeys(ctx, facts.monitors[0])
	if facts.has == nil || r.unusable() != "" {
		return reconcile.Result{}, err
	}
	if r.isBlocked(facts.has.Address) {
		return reconcile.Result{}, nil // a new key would hide that the host has been evicted from a disk
	}
	var images []string
	err = r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		facts.wanted, images, err = r.needs(view)
		return err
	})
	if err != nil {
		return reconcile.Result{}, err
	}
	r.setGranting(slices.Concat(facts.wanted, images))
	defer r.setGranting(nil)
	for _, namespace := range images {
		switch imported, err := r.hasBase(ctx, namespace); {
		case err != nil:
			return reconcile.Result{}, err
		case !imported:
			facts.wanted = append(facts.wanted, namespace)
		}
	}
	facts.users = r.knownUsers()
	plan := planKeys(facts)
	err = r.carryOut(ctx, facts, plan)
	r.setDenied(errors.Is(err, ceph.ErrDenied))
	if err == nil && facts.has.Address.IsValid() {
		err = r.forgetFormerAddresses(ctx, facts)
	}
	if err != nil {
		return reconcile.Result{}, err
	}
	if plan.lingering || len(images) > 0 {
		return reconcile.Result{After: keyPoll}, nil
	}
	return reconcile.Result{}, nil
}

// listKeys also records whether the host can use the pool. It returns nil if the host cannot have keys.
func (r *keyRun) listKeys(ctx context.Context, monitor string) (*metalv1.StorageKeyList, error) {
	ctx, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	list, err := r.client.ListStorageKeys(ctx, r.pool.Name, monitor)
	var fault string
	switch {
	case metal.ErrorCode(err) == metalv1.CodeNotFound:
		list = nil
		fault = "metald does not support shared storage; upgrade it"
	case err != nil:
		return nil, fmt.Errorf("list the keys: %w", err)
	case list.Fault != "":
		fault = fmt.Sprintf("%.300s", list.Fault)
	case !list.Address.IsValid():
		fault = "no route to the monitor " + monitor
	case r.isBlocked(list.Address):
		fault = describeBlocked(list.Address)
	default:
		if i := slices.IndexFunc(list.Keys, func(k metalv1.StorageKey) bool { return isElsewhere(k, r.pool.Spec.Ceph.Pool) }); i >= 0 {
			fault = fmt.Sprintf("its disks are in the RADOS pool %.200q; delete the storage pool, and create it again with that", list.Keys[i].Pool)
		}
	}
	r.mu.Lock()
	last, asked := r.state.faults[r.host.Name]
	r.state.faults[r.host.Name] = fault
	if list != nil {
		r.state.addresses[r.host.UID] = list.Address
	}
	r.mu.Unlock()
	if !asked || fault != last {
		r.wake(probeController, r.pool.Name)
	}
	return list, nil
}

// setDenied records a missing capability that a probe cannot detect, because it changes nothing.
func (r *keyRun) setDenied(denied bool) {
	r.mu.Lock()
	changed := r.state.denied[r.host.Name] != denied
	r.state.denied[r.host.Name] = denied
	r.mu.Unlock()
	if changed {
		r.wake(probeController, r.pool.Name)
	}
}

func (r *keyRun) setGranting(namespaces []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.state.granting[r.host.Name] = namespaces
	if namespaces == nil {
		delete(r.state.granting, r.host.Name)
	}
}

// needs returns the namespaces of the disks that the database places on the host, and of the images from which the
// host has yet to create one. A disk that is being deleted keeps its key only while the host uses it.
func (r *keyRun) needs(view store.Reader) (disks, images []string, _ error) {
	vms, err := atlas.FindVMs(view, atlas.ByHost, r.host.Name)
	if err != nil {
		return nil, nil, fmt.Errorf("list the host's VMs: %w", err)
	}
	var attached []string
	for _, vm := range vms {
		names, err := entitledVolumes(view, vm)
		if err != nil {
			return nil, nil, err
		}
		attached = append(attached, names...)
		leaving := vm.Deleting() && vm.Status.Migration == "" && !atlas.AwaitsRecovery(vm)
		erasing := vm.Status.FormerStoragePool == r.pool.Name
		if vm.Spec.StoragePool != r.pool.Name || leaving || erasing {
			continue
		}
		disks = append(disks, metalv1.VMNamespace(atlas.MetalID(&vm.Metadata)))
		if vm.Status.Host != r.host.Name || !mayLackDisk(vm) || r.info.Full {
			continue
		}
		switch digest, err := r.cfg.RootFS(view, vm); {
		case err != nil:
			return nil, nil, fmt.Errorf("find the image of VM %s: %w", vm.Name, err)
		case digest != "":
			images = append(images, metalv1.ImageNamespace(digest))
		}
	}
	volumes, err := atlas.VolumesOn(view, r.host.Name, attached)
	for _, v := range volumes {
		inPool := v.Status.StoragePool == r.pool.Name || v.Status.TargetStoragePool == r.pool.Name
		if inPool && !v.Deleting() {
			disks = append(disks, metalv1.VolumeNamespace(atlas.VolumeID(v)))
		}
	}
	return disks, atlas.Union(images), err
}

// entitledVolumes returns the volumes in the status of vm that its spec or their own status confirm. The status of a
// VM repeats what its host reports.
func entitledVolumes(view store.Reader, vm *atlas.VM) (names []string, _ error) {
	found, err := atlas.LookupVolumes(view, vm.Status.Volumes)
	for name, v := range found {
		if atlas.MayHold(vm, v) {
			names = append(names, name)
		}
	}
	return names, err
}

func mayLackDisk(vm *atlas.VM) bool {
	s := &vm.Status
	return s.StartedAt.IsZero() && s.State != atlasv1.StateStopped && s.State != atlasv1.StateLost
}

func (s *openPool) hasBase(ctx context.Context, namespace string) (bool, error) {
	images, err := s.cluster.List(ctx, namespace)
	if err != nil && !errors.Is(err, ceph.ErrNotFound) {
		return false, fmt.Errorf("list namespace %s: %w", namespace, err)
	}
	return slices.ContainsFunc(images, func(i ceph.Image) bool { return i.Image == metalv1.BaseImage && i.Snapshot == metalv1.BaseImage }), nil
}

// carryOut revokes a user only once the host no longer depends on it. One key that fails does not hold up the others.
func (r *keyRun) carryOut(ctx context.Context, f *keyFacts, plan keyPlan) error {
	var errs []error
	var failed []string
	for batch := range slices.Chunk(slices.Concat(plan.grant, plan.drop), keyBatch) {
		for i, err := range r.changeKeys(ctx, f, plan, batch) {
			if err != nil {
				errs = append(errs, fmt.Errorf("namespace %s: %w", batch[i], err))
				failed = append(failed, batch[i])
			}
		}
		err := errors.Join(errs...)
		if errors.Is(err, ceph.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded) || metal.ErrorCode(err) == metalv1.CodeStaleFence {
			return err // the others would fail too, and slowly
		}
	}
	obsolete := slices.DeleteFunc(slices.Clone(f.users), func(u ceph.User) bool {
		return !slices.Contains(plan.revoke, u.Name) || slices.Contains(failed, u.Namespace)
	})
	for batch := range slices.Chunk(obsolete, keyBatch) {
		// Evict first: the user is the only record that a lock at its address is this host's.
		for i, err := range r.evictFormerClients(ctx, f, batch) {
			if err != nil {
				errs = append(errs, err)
			} else if err := r.revoke(ctx, batch[i].Name); err != nil {
				return errors.Join(append(errs, err)...)
			}
		}
		if err := errors.Join(errs...); errors.Is(err, ceph.ErrUnavailable) {
			return err
		}
	}
	return errors.Join(errs...)
}

// changeKeys grants or drops the keys of the namespaces concurrently, and returns the result for each.
func (r *keyRun) changeKeys(ctx context.Context, f *keyFacts, plan keyPlan, namespaces []string) []error {
	errs := make([]error, len(namespaces))
	var changes sync.WaitGroup
	for i, namespace := range namespaces {
		changes.Go(func() {
			if slices.Contains(plan.grant, namespace) {
				errs[i] = r.grant(ctx, f, namespace)
			} else {
				errs[i] = r.drop(ctx, namespace)
			}
		})
	}
	changes.Wait()
	return errs
}

func (r *keyRun) grant(ctx context.Context, f *keyFacts, namespace string) error {
	if err := r.ensureNamespace(ctx, namespace); err != nil {
		return fmt.Errorf("create the namespace: %w", err)
	}
	access := accessTo(namespace, f.has.Address)
	user := f.userName(f.pool, access)
	secret, err := r.cluster.EnsureUser(ctx, user, access)
	if err != nil {
		return fmt.Errorf("create the Ceph user: %w", err)
	}
	r.mu.Lock()
	r.state.users[user] = ceph.User{Name: user, Namespace: namespace, Digest: ceph.KeyDigest(secret), From: access.From.Unmap().WithZone("")}
	r.mu.Unlock()

	ctx, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	spec := metalv1.StorageKeySpec{Monitors: f.monitors, Pool: f.pool, User: user, Secret: secret}
	if err := r.client.PutStorageKey(ctx, r.pool.Name, namespace, spec); err != nil {
		return fmt.Errorf("send the key: %w", err)
	}
	return nil
}

// ensureNamespace does not wait for space in a full pool, which would hold up the keys of the disks that exist.
func (s *openPool) ensureNamespace(ctx context.Context, namespace string) error {
	if !s.info.Full {
		return s.cluster.EnsureNamespace(ctx, namespace)
	}
	existing, err := s.cluster.Namespaces(ctx)
	if err == nil && !slices.Contains(existing, namespace) {
		return ceph.ErrFull
	}
	return err
}

func (r *keyRun) drop(ctx context.Context, namespace string) error {
	ctx, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	if err := r.client.DeleteStorageKey(ctx, r.pool.Name, namespace); err != nil {
		return fmt.Errorf("delete the key: %w", err)
	}
	return nil
}

// revokeRemoved revokes the users of a host that is not in the database, if it has been removed since it joined.
// Otherwise the database is out of date, and the host may be running VMs.
func (s *openPool) revokeRemoved(ctx context.Context, host string) error {
	if s.unusable() != "" {
		return nil
	}
	var removals map[string]time.Time
	err := s.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		removals, err = atlas.RemovedHosts(r)
		return err
	})
	removedAt, removed := removals[host]
	if err != nil || !removed {
		return err
	}
	for _, u := range s.knownUsers() {
		h, _ := holderOf(u.Name)
		if h.installation != s.cfg.Installation || h.host != host || h.joined > removedAt.Unix() {
			continue
		}
		if err := s.revokeUnseen(ctx, host, u); err != nil {
			return err
		}
	}
	return nil
}
