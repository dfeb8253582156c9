// Package addons installs, upgrades, removes and observes the add-ons of tenants.
//
// Inputs: a snapshot, the add-ons' sources, and the tenant's Kubernetes API and machines, which are untrusted.
//
// Outputs: objects in the tenant's cluster; the tenant's status.addons and status.observedAddons, and
// its AddonsNotReady condition.
//
// Each version of an add-on is rendered once, and stored in the cluster as a release before any of its
// objects is applied. A crash therefore leaks nothing, repairs need no download, and an etcd restore
// rewinds the releases together with their objects.
package addons

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon/source"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Name is the name of the controller.
const Name = "addons"

const passTimeout = 5 * time.Minute

// Reconciler is keyed by tenant name. All exported fields but Builtin are required.
type Reconciler struct {
	Store   store.Store
	Loader  *source.Loader
	Builtin Builtin
	Logger  *slog.Logger
	Timing  cluster.Timing
	// Connect returns a client for a ready API server of the tenant.
	Connect func(context.Context, *cluster.Snapshot, time.Duration) (*kubeprobe.Client, error)
	// RunningContainers asks a machine which Kubernetes containers it runs.
	RunningContainers func(context.Context, *cloud.Machine) (machineapi.Containers, error)
	// DatabaseIsCurrent reports whether the tenant's spec is known not to come from an outdated backup.
	DatabaseIsCurrent func(ctx context.Context, tenant string) bool
	// Wake requests a reconcile.
	Wake func(tenant string)

	sessions sync.Map // of *session, by tenant name
	// failures outlive sessions, so that an unreliable API server cannot cause a download at each retry.
	failures sync.Map // of loadFailures, by tenant name
}

// session is what is cached about one tenant between reconciles.
type session struct {
	*cache
	// boots holds the boot IDs of the machines in the last pass.
	boots []string
	// allPodsConfirmed is true once no pod has a status from before those boots.
	allPodsConfirmed bool
	// containers holds the containers that were seen running, by the boot ID of their machine.
	containers map[string]machineapi.Containers
	// firstRenewal is the first renewal time that was read from the controller manager's lease.
	firstRenewal time.Time
	// healthySince holds the time from which an add-on has passed all checks, by its name.
	healthySince map[string]time.Time
	// settled holds the add-ons that have been healthy since the last boot, and since their objects were applied.
	// They recover from a later problem without waiting for operators.
	settled map[string]bool
	// key changes when the connection or the cached objects may have become invalid.
	key string
}

// Reconcile advances the add-ons of one tenant. Once they are healthy, only watches wake it.
func (r *Reconciler) Reconcile(ctx context.Context, tenant string) (reconcile.Result, error) {
	s, err := cluster.Load(ctx, r.Store, tenant)
	if errors.Is(err, store.ErrNotFound) {
		r.failures.Delete(tenant)
		r.disconnect(tenant)
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, fmt.Errorf("load tenant %s: %w", tenant, err)
	}
	desired := r.Builtin.desired(s)
	if inputs(s, desired) == "" || s.Tenant.Deleting() {
		r.disconnect(tenant)
		return reconcile.Result{}, nil
	}
	// The first report precedes any change, because it is what marks a tenant as having had add-ons.
	// Storing it causes another reconcile.
	unmarked := s.Tenant.Status.ObservedAddons == ""
	if unmarked || len(s.ControlPlane()) == 0 || s.Restore != nil {
		r.disconnect(tenant)
		return reconcile.Result{}, r.report(ctx, s, desired, nil, errors.New("waiting for the control plane"))
	}
	statuses, untilNext, err := r.sync(ctx, s, desired)
	result := reconcile.Result{After: untilNext}
	if reason, _ := summarize(statuses, err); reason != "" {
		result.After = r.retryDelay(s)
	}
	return result, r.report(ctx, s, desired, statuses, err)
}

// retryDelay grows with the time for which the add-ons have not been ready.
func (r *Reconciler) retryDelay(s *cluster.Snapshot) time.Duration {
	since := cluster.Condition(s.Tenant.Status.Conditions, cloudv1.ConditionAddonsNotReady).LastTransitionTime
	return min(max(time.Since(since)/10, r.Timing.FastProbeInterval), r.Timing.ProbeInterval)
}

// sync runs a pass. untilNext is the time until another is needed, or 0 if watches will tell.
func (r *Reconciler) sync(ctx context.Context, s *cluster.Snapshot, desired []cloudv1.Addon) (_ []cloudv1.AddonStatus, untilNext time.Duration, _ error) {
	ctx, cancel := context.WithTimeout(ctx, passTimeout)
	defer cancel()
	connection, err := r.connect(ctx, s)
	if err != nil {
		return nil, 0, fmt.Errorf("waiting for the Kubernetes API: %w", err)
	}
	connection.forgetPastBoots(bootIDs(s))
	failures, _ := r.failures.LoadOrStore(s.Tenant.Name, loadFailures{})
	p := &pass{
		session: connection, loader: r.Loader, timing: r.Timing, logger: r.Logger.With("tenant", s.Tenant.Name), manager: managerOf(s),
		checkWritable:     func() error { return r.checkWritable(ctx, s) },
		owners:            map[objectKey]owner{},
		unserved:          map[objectKey]bool{},
		failures:          failures.(loadFailures),
		machines:          s.Machines,
		runningContainers: r.RunningContainers,
		confirmed:         confirmedAddons(s, desired),
		inSpec:            map[string]bool{},
		restored:          s.Bootstrap.RestoreUID != "",
		machineErrors:     map[string]error{},
	}
	for _, a := range s.Tenant.Spec.Addons {
		p.inSpec[a.Name] = true
	}
	statuses, err := p.run(ctx, desired)
	if err != nil || connection.broken {
		r.disconnect(s.Tenant.Name)
		return statuses, r.Timing.ProbeInterval, err // No watch is left.
	}
	return statuses, p.untilRescan(), err
}

// checkWritable returns an error unless the cluster may be changed now on the basis of s.
func (r *Reconciler) checkWritable(ctx context.Context, s *cluster.Snapshot) error {
	current, err := cluster.Load(ctx, r.Store, s.Tenant.Name)
	switch {
	case err != nil:
		return fmt.Errorf("load the tenant: %w", err)
	case current.Paused():
		return cluster.ErrPaused
	case current.Inputs() != s.Inputs() || current.Tenant.Deleting():
		return errors.New("the tenant has changed")
	case !r.DatabaseIsCurrent(ctx, s.Tenant.Name):
		return errors.New("waiting for a machine to confirm that the server's database is current")
	}
	return nil
}

func (r *Reconciler) connect(ctx context.Context, s *cluster.Snapshot) (*session, error) {
	tenant := s.Tenant.Name
	key := s.Tenant.UID + s.Bootstrap.RestoreUID + cloud.EndpointOf(s.Tenant)
	for _, m := range s.ControlPlane() {
		key += fmt.Sprint(m.Status.BootID, m.Status.Connected)
	}
	if cached, ok := r.sessions.Load(tenant); ok && cached.(*session).key == key {
		return cached.(*session), nil
	}
	r.disconnect(tenant)
	client, err := r.Connect(ctx, s, r.Timing.APIProbeTimeout)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	created := &session{
		cache:        newCache(client.Multiplexed(), r.Timing, func() { r.Wake(tenant) }),
		containers:   map[string]machineapi.Containers{},
		healthySince: map[string]time.Time{},
		settled:      map[string]bool{},
		key:          key,
	}
	r.sessions.Store(tenant, created)
	return created, nil
}

func (r *Reconciler) disconnect(tenant string) {
	if cached, ok := r.sessions.LoadAndDelete(tenant); ok {
		cached.(*session).close()
	}
}

// Close ends all watches. Call it after the last reconcile.
func (r *Reconciler) Close() {
	for tenant := range r.sessions.Range {
		r.disconnect(tenant.(string))
	}
}

// report stores statuses, or else the reason why the add-ons could not be observed.
func (r *Reconciler) report(ctx context.Context, s *cluster.Snapshot, desired []cloudv1.Addon, statuses []cloudv1.AddonStatus, unobserved error) error {
	if unobserved != nil {
		for _, a := range desired {
			statuses = append(statuses, cloudv1.AddonStatus{
				Name: a.Name, State: cloudv1.AddonProgressing, Version: s.Tenant.Status.Addon(a.Name).Version, Message: shorten(unobserved.Error()),
			})
		}
	}
	reason, message := summarize(statuses, unobserved)
	condition := cluster.Abnormal(cloudv1.ConditionAddonsNotReady, reason, message, "AsExpected")
	observed := inputs(s, desired)
	updated := func(status cloudv1.TenantStatus) cloudv1.TenantStatus {
		status.Addons = statuses
		status.ObservedAddons = observed
		status.Conditions = cluster.WithConditions(status.Conditions, time.Now(), condition)
		return status
	}
	if reflect.DeepEqual(s.Tenant.Status, updated(s.Tenant.Status)) {
		return nil
	}
	return cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		current.Tenant.Status = updated(current.Tenant.Status)
		return cloud.Tenants.Update(tx, current.Tenant)
	})
}
