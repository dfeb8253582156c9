package pools

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	probeInterval = 15 * time.Second
	// auditInterval is how often a probe also reads the pool's usage and users, and has the keys of all hosts checked.
	auditInterval = time.Minute
)

// The reasons for which a pool is not Ready, apart from those in package atlas.
const (
	reasonConnecting   = "Connecting"
	reasonNotInstalled = "NotInstalled"
	reasonDenied       = "AccessDenied"
	reasonNoPool       = "PoolNotFound"
	reasonOldClients   = "ClonesUnsupported"
	reasonOtherCluster = "WrongCluster"
	reasonDuplicate    = "Duplicate"
	reasonFailed       = "ProbeFailed"
)

// condition is the readiness of a pool. The zero value is ready.
type condition struct {
	reason, message string
	stalled         bool
}

func stalled(reason, format string, args ...any) condition {
	return condition{reason: reason, message: fmt.Sprintf(format, args...), stalled: true}
}

func (c condition) usable() bool { return c.reason == "" || c.reason == atlas.ReasonPoolFull }

func (c condition) apply(r *meta.Readiness) {
	r.Conditions = slices.Clone(r.Conditions)
	atlas.SetCondition(r, meta.ConditionReady, c.reason == "", c.reason, c.message)
	if c.stalled {
		atlas.SetCondition(r, meta.ConditionStalled, true, c.reason, c.message)
	} else {
		atlas.RemoveCondition(r, meta.ConditionStalled)
	}
}

// probeResult is what the last probe of one generation of a pool has found.
type probeResult struct {
	condition
	generation    int64
	at, auditedAt time.Time
	clusterID     string
	usage         ceph.Usage
}

// reconcilePool probes a pool if that is due, and stores its status.
func (c *Controller) reconcilePool(ctx context.Context, name string) (reconcile.Result, error) {
	s, err := c.open(ctx, name)
	if err != nil {
		return reconcile.Result{}, err
	}
	if s == nil {
		c.forget(name, "")
		return reconcile.Result{}, nil
	}
	c.forget(name, s.pool.UID)
	last := s.state.probe // no other reconcile uses it
	if last.generation != s.pool.Generation || time.Since(last.at) >= probeInterval {
		result := s.probe(ctx, last)
		if ctx.Err() != nil {
			return reconcile.Result{}, ctx.Err()
		}
		s.state.probe = result
	}
	changed, err := s.saveStatus(ctx)
	if err != nil {
		return reconcile.Result{}, fmt.Errorf("store the status of storage pool %s: %w", name, err)
	}
	if changed || !s.state.probe.auditedAt.Equal(last.auditedAt) {
		err = s.wakeAllKeys(ctx)
	}
	return reconcile.Result{After: max(probeInterval-time.Since(s.state.probe.at), time.Millisecond)}, err
}

func (s *openPool) probe(ctx context.Context, last probeResult) probeResult {
	result := last
	result.generation = s.pool.Generation
	result.clusterID = ""
	unproven := last.generation != s.pool.Generation || !last.usable()
	result.condition = s.examine(ctx, &result, unproven)
	result.at = time.Now()
	return result
}

// examine probes the pool and fills in result. If unproven is set, the settings are new or the last probe failed, so it
// also checks the user's capabilities.
func (s *openPool) examine(ctx context.Context, result *probeResult, unproven bool) condition {
	spec := s.pool.Spec.Ceph
	state, err := s.cluster.State(ctx)
	switch {
	case errors.Is(err, ceph.ErrNotFound):
		return stalled(reasonNoPool, `the Ceph cluster has no pool %[1]s; create it with "ceph osd pool create %[1]s" and "rbd pool init %[1]s", `+
			"or delete this storage pool if the name is wrong", spec.Pool)
	case err != nil:
		return s.explain(err, "read the state of the cluster")
	case !state.AllowsClones:
		return stalled(reasonOldClients, `the cluster admits clients that are too old for cloned disks; run "ceph osd set-require-min-compat-client mimic"`)
	}
	result.clusterID = state.ClusterID
	if s.setBlocked(state.Blocked) {
		result.auditedAt = time.Time{} // the audit updates the faults of hosts
	}
	own := s.cluster.LocalAddress()
	if slices.Contains(state.Blocked, own) {
		s.cfg.StepDown(fmt.Errorf("storage pool %s blocks the server's address %s", s.pool.Name, own))
		// If this server keeps leading, it needs the users to lift the fence. The monitors still answer it.
		if _, err := s.listUsers(ctx); err != nil {
			return s.explain(err, "list users")
		}
		return s.explain(ceph.ErrBlocked, "read pool "+spec.Pool)
	}
	if _, err := s.cluster.Namespaces(ctx); errors.Is(err, ceph.ErrUnavailable) {
		message := fmt.Sprintf(`the monitors respond, but the OSDs of pool %s do not; see "ceph status"`, spec.Pool)
		return condition{reason: atlas.ReasonPoolNotServing, message: message}
	} else if err != nil {
		return s.explain(err, "read pool "+spec.Pool)
	}
	if unproven {
		if err := s.tryGrant(ctx, state.Full); err != nil {
			return s.explain(err, "create and remove namespaces and users")
		}
		// Test the command on an address that no client has. It requires Ceph 16.2.11.
		if err := s.cluster.Unblock(ctx, netip.IPv4Unspecified()); err != nil {
			return s.explain(err, `run "ceph osd blocklist range"`)
		}
	}
	if unproven || time.Since(result.auditedAt) >= auditInterval {
		if _, err := s.listUsers(ctx); err != nil {
			return s.explain(err, "list users")
		}
		if result.usage, err = s.cluster.Usage(ctx); err != nil {
			return s.explain(err, "read the usage of the pool")
		}
		result.auditedAt = time.Now()
	}
	if state.Full {
		message := fmt.Sprintf("pool %s is full or has reached its quota, so writes wait; add space, raise the quota or delete disks", spec.Pool)
		return condition{reason: atlas.ReasonPoolFull, message: message}
	}
	return condition{}
}

// tryGrant finds missing capabilities before a VM has to wait for a key.
func (s *openPool) tryGrant(ctx context.Context, full bool) error {
	name := metalv1.NamespacePrefix + "probe." + s.cfg.Installation
	if !full {
		if err := s.cluster.EnsureNamespace(ctx, name); err != nil {
			return err
		}
		if err := s.cluster.EraseNamespace(ctx, name); err != nil {
			return err
		}
	}
	user := name + "." + s.pool.Name
	if _, err := s.cluster.EnsureUser(ctx, user, ceph.Access{Namespace: name, From: netip.IPv4Unspecified()}); err != nil {
		return errors.Join(err, s.cluster.RemoveUser(ctx, user)) // it may be left from a deleted pool of the same name
	}
	return s.cluster.RemoveUser(ctx, user)
}

// explain returns the condition for the failure of an operation.
func (s *openPool) explain(err error, operation string) condition {
	spec := s.pool.Spec.Ceph
	switch {
	case errors.Is(err, ceph.ErrNotInstalled):
		return stalled(reasonNotInstalled, "the server lacks Ceph's commands; install the package ceph-common on it or, "+
			`in a container, add that to the image as the guide "Use Ceph" shows`)
	case errors.Is(err, ceph.ErrDenied):
		return stalled(reasonDenied, "Ceph does not let the user %s %s; check spec.ceph.user, spec.ceph.key and the user's capabilities", spec.User, operation)
	case errors.Is(err, ceph.ErrBlocked):
		return condition{reason: reasonDenied, message: "the server is on a fenced host: " + describeBlocked(s.cluster.LocalAddress())}
	case errors.Is(err, ceph.ErrUnavailable):
		message := fmt.Sprintf("the Ceph cluster at %s does not respond; check that it is up, and that the server can reach it", strings.Join(monitorsOf(spec), ", "))
		return condition{reason: atlas.ReasonPoolUnreachable, message: message}
	}
	// Ceph's own text may differ each time, and each change would be a write.
	message := fmt.Sprintf("cannot %s: %v", operation, err)
	if stored := atlas.ReadyCondition(s.pool.Status.Readiness); stored.Reason == reasonFailed {
		message = stored.Message
	}
	return condition{reason: reasonFailed, message: message}
}

// saveStatus opens a write transaction only if the status has changed.
func (s *openPool) saveStatus(ctx context.Context) (changed bool, _ error) {
	var p *atlas.StoragePool
	compute := func(r store.Reader) (err error) {
		changed = false
		p, err = atlas.Lookup(r, atlas.StoragePools, s.pool.Name)
		if p == nil || p.Revision != s.pool.Revision {
			return err // the change has queued the pool again
		}
		p.Status, err = s.status(r)
		changed = err == nil && !resource.EqualJSON(p.Status, s.pool.Status)
		return err
	}
	if err := s.cfg.Store.View(ctx, compute); err != nil || !changed {
		return false, err
	}
	err := s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if err := compute(tx); err != nil || !changed {
			return err
		}
		return atlas.StoragePools.Update(tx, p)
	})
	return changed, err
}

func (s *openPool) status(r store.Reader) (status atlasv1.StoragePoolStatus, err error) {
	status = s.pool.Status
	status.ObservedGeneration = s.pool.Generation
	probe := s.state.probe
	if probe.clusterID != "" && probe.clusterID != status.ClusterID {
		refusal, err := s.checkCluster(r, probe.clusterID)
		if err != nil {
			return status, err
		}
		if refusal.reason != "" {
			probe.condition = refusal
		} else {
			status.ClusterID = probe.clusterID
		}
	}
	probe.apply(&status.Readiness)
	if probe.usable() {
		status.UsedMiB = steady(status.UsedMiB, probe.usage.StoredBytes>>20)
		status.AvailableMiB = steady(status.AvailableMiB, probe.usage.AvailableBytes>>20)
	}
	status.HostFaults, err = s.hostFaults(r)
	return status, err
}

// steady ignores a change of up to 5%, because each costs a write to the store.
func steady(recorded, measured int64) int64 {
	if max(measured-recorded, recorded-measured) > recorded/20 {
		return measured
	}
	return recorded
}

// checkCluster returns why the pool must not be bound to the cluster with the given ID, or the zero condition.
func (s *openPool) checkCluster(r store.Reader, id string) (condition, error) {
	vms, volumes, err := disksOf(r, s.pool.Name)
	if err != nil {
		return condition{}, err
	}
	if bound := s.pool.Status.ClusterID; bound != "" && len(vms)+len(volumes) > 0 {
		return stalled(reasonOtherCluster, "the monitors belong to the cluster %s, but the pool's disks are in %s; correct spec.ceph.monitors", id, bound), nil
	}
	other, err := findDuplicate(r, s.pool, func(other *atlas.StoragePool) bool { return other.Status.ClusterID == id })
	if other == "" {
		return condition{}, err
	}
	return stalled(reasonDuplicate, "storage pool %s already uses pool %s of the same cluster; delete this one", other, s.pool.Spec.Ceph.Pool), nil
}

// hostFaults returns the faults of the pool's hosts. One that has not been asked yet keeps its stored fault.
func (s *openPool) hostFaults(r store.Reader) (faults []atlasv1.HostFault, _ error) {
	hosts, err := r.List(store.Query{Kind: atlas.Hosts.Kind.Name})
	if err != nil {
		return nil, fmt.Errorf("list hosts: %w", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, host := range hosts.Objects {
		message, asked := s.state.faults[host.Name]
		if i := slices.IndexFunc(s.info.Faults, func(f atlasv1.HostFault) bool { return f.Host == host.Name }); i >= 0 && !asked {
			message = s.info.Faults[i].Message
		}
		if message == "" && s.state.denied[host.Name] {
			message = fmt.Sprintf("Ceph does not let the user %s manage the host's keys; check the user's capabilities", s.pool.Spec.Ceph.User)
		}
		if message != "" && s.info.Selector.Matches(labels.Set(host.Labels)) {
			faults = append(faults, atlasv1.HostFault{Host: host.Name, Message: message})
		}
	}
	return faults, nil
}

// wakeAllKeys queues each host that exists or has a Ceph user.
func (s *openPool) wakeAllKeys(ctx context.Context) error {
	for _, u := range s.knownUsers() {
		if h, ok := holderOf(u.Name); ok {
			s.wakeKeys(s.pool.Name, h.host)
		}
	}
	return s.cfg.Store.View(ctx, func(r store.Reader) error {
		hosts, err := r.List(store.Query{Kind: atlas.Hosts.Kind.Name})
		if err != nil {
			return fmt.Errorf("list hosts: %w", err)
		}
		for _, host := range hosts.Objects {
			s.wakeKeys(s.pool.Name, host.Name)
		}
		return nil
	})
}
