// Package controller assembles the controllers that reconcile tenants and machines.
//
// The tenant controller is built from eight packages; converge lists the order of their steps. Each
// takes a read-only [cluster.Snapshot] and documents its outputs in its package comment:
//
//	rollback   pauses a tenant whose cluster is newer than the database
//	join       bootstraps etcd, and reconfigures machines that have lost their configuration
//	allocate   binds machines to slots and selects the ones to remove
//	removal    takes machines out of etcd, resets them and releases them
//	rotation   replaces the CAs, keys and tokens
//	rollout    upgrades and reconfigures running machines
//	manifest   updates kube-proxy and the other bootstrap manifests
//	provision  renders the OpenTofu configuration and applies it
//
// The tenant controller owns a tenant's controlPlaneEndpoint, loadBalancerAddress and observedInputs, and the Applied,
// Blocked, Drifted, EndpointNotRedundant, Joining, MachinesMissing, Paused, Rotating and Updating conditions.
// It also owns the tenant's difference. More controllers run independently:
//
//	probe      observes machines
//	status     derives phases, counts and the Ready conditions
//	addons     installs and observes plugins, Helm charts and manifests
//	restart    reboots machines on request
//	repair     replaces dead machines on VMs
//	backends   takes failing API servers out of the load balancer
//	drain      evicts pods before a reboot or removal, and uncordons the Node afterward
//	snapshots  takes, schedules and prunes etcd snapshots
//	restore    replaces etcd's data with a snapshot on request
//	members    finds cluster members that the database lacks, and adopts them on request
//
// Each internal record has one owner; see "State ownership" in docs/explanation/cloud.md.
// Where several controllers write one object, each rereads it in its transaction and changes only
// its own fields. A tenant without machines is reconciled only when something changes.
package controller

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon/source"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/addons"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/backends"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/drain"
	"freehold.dev/freehold/internal/cloud/controller/join"
	"freehold.dev/freehold/internal/cloud/controller/manifest"
	"freehold.dev/freehold/internal/cloud/controller/probe"
	"freehold.dev/freehold/internal/cloud/controller/provision"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/controller/repair"
	"freehold.dev/freehold/internal/cloud/controller/restart"
	"freehold.dev/freehold/internal/cloud/controller/restore"
	"freehold.dev/freehold/internal/cloud/controller/rollback"
	"freehold.dev/freehold/internal/cloud/controller/rollout"
	"freehold.dev/freehold/internal/cloud/controller/rotation"
	"freehold.dev/freehold/internal/cloud/controller/snapshots"
	"freehold.dev/freehold/internal/cloud/controller/status"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// TenantName is the name of the tenant controller. The applier must wake it when a run ends.
const TenantName = "tenant"

const proberName = "prober"

// Applier runs OpenTofu and holds tenants' state and secrets. It is implemented by [apply.Service].
type Applier interface {
	provision.Applier
	access.Secrets
	rotation.Vault
	Erase(ctx context.Context, uid string) error
	Plan(ctx context.Context, spec apply.Spec) (*apply.Plan, error)
	RestoreState(ctx context.Context, spec apply.Spec, version int64, by string) (*apply.StateInfo, error)
}

// Config holds the controllers' dependencies. All fields up to Logger are required.
type Config struct {
	Store   store.Store
	Applier Applier
	Modules *provider.Registry
	Rules   cloud.Rules
	Dialer  machineapi.Dialer
	Archive *etcdarchive.Archive
	Logger  *slog.Logger
	Timing  cluster.Timing
	// CheckProtection returns an error if a consequence would destroy a protected object.
	CheckProtection func(store.Reader, meta.Consequence) error
	// Instances returns, by IP address, the slots of a tenant's instances that an apply would take over
	// instead of creating them.
	Instances func(store.Reader, *cloud.Tenant) (map[string]string, error)
	// Region is needed for node groups on VMs, and requires CheckProtection.
	Region cluster.Region
	// Resolver looks up endpoints. The default is the system's resolver.
	Resolver cluster.Resolver
	// BuiltinAddons returns the add-ons that the server adds to those of a tenant.
	BuiltinAddons addons.Builtin
}

// Controllers is a handle to the registered controllers.
type Controllers struct {
	// Access provides clients for bound machines.
	Access *access.Cache

	tenant *tenantReconciler
	prober *probe.Prober
	addons *addons.Reconciler
}

// New adds the controllers to manager. Call Close after the manager has stopped. If manager is
// nil, nothing is reconciled, but the handle still works.
func New(manager *reconcile.Manager, cfg Config) (*Controllers, error) {
	c, list := build(manager, cfg)
	if manager == nil {
		return c, nil
	}
	for _, controller := range list {
		if err := manager.Add(controller); err != nil {
			return nil, err
		}
	}
	return c, nil
}

func build(manager *reconcile.Manager, cfg Config) (*Controllers, []reconcile.Controller) {
	cfg.Timing = cfg.Timing.WithDefaults()
	if cfg.Resolver == nil {
		cfg.Resolver = net.DefaultResolver
	}
	clients := access.NewCache(cfg.Applier, cfg.Dialer)
	clients.ReuseConnections()
	tenant := &tenantReconciler{
		Config:      cfg,
		started:     time.Now(),
		rollback:    rollback.Detector{Store: cfg.Store, Access: clients, Logger: cfg.Logger, Started: time.Now().Truncate(time.Second)},
		remover:     removal.Remover{Store: cfg.Store, Access: clients, Modules: cfg.Modules, Logger: cfg.Logger, Timing: cfg.Timing},
		joiner:      join.Joiner{Store: cfg.Store, Access: clients, Logger: cfg.Logger, Timing: cfg.Timing, Started: time.Now()},
		updater:     rollout.Updater{Store: cfg.Store, Access: clients, Resolver: cfg.Resolver, Logger: cfg.Logger, Timing: cfg.Timing},
		rotator:     rotation.Rotator{Store: cfg.Store, Vault: cfg.Applier, Access: clients, Logger: cfg.Logger, Timing: cfg.Timing},
		manifests:   manifest.Syncer{Store: cfg.Store, Access: clients, Logger: cfg.Logger, Timing: cfg.Timing},
		provisioner: provision.Provisioner{Applier: cfg.Applier, Modules: cfg.Modules, Timing: cfg.Timing},
	}
	tenant.remover.CheckProtection = cfg.CheckProtection
	tenant.remover.Region = cfg.Region
	prober := &probe.Prober{
		Store: cfg.Store, Access: clients, Logger: cfg.Logger, Timing: cfg.Timing,
		Wake: func(machine string) { manager.Wake(proberName, machine) },
	}
	installer := &addons.Reconciler{
		Store: cfg.Store, Loader: source.NewLoader("/proc/self/exe"), Builtin: cfg.BuiltinAddons, Logger: cfg.Logger, Timing: cfg.Timing,
		Connect: clients.Kubernetes, RunningContainers: clients.RunningContainers, DatabaseIsCurrent: tenant.databaseIsCurrent,
		Wake: func(tenant string) { manager.Wake(addons.Name, tenant) },
	}
	tenant.addons = installer
	wakeStarved := func(context.Context, string) (reconcile.Result, error) {
		for name := range tenant.starved.Range {
			manager.Wake(TenantName, name.(string))
		}
		return reconcile.Result{}, nil
	}
	tenantDifferences := differences.Source("Tenant", func(t meta.ObjectReference) string { return t.Name })
	machines := store.Query{Kind: cloud.Machines.Kind.Name}
	sources := cluster.Sources()
	if cfg.Region != nil {
		sources = append(sources, cfg.Region.Sources()...)
	}
	list := []reconcile.Controller{{
		Name: TenantName, Sources: append(sources, tenantDifferences), Workers: 16, BackoffMax: time.Minute,
		Debounce: cfg.Timing.Debounce, MaxDebounce: max(10*time.Second, cfg.Timing.Debounce),
		Reconciler: tenant,
	}, {
		Name: "pool", Sources: []reconcile.Source{{Query: machines, Keys: poolKey}},
		Debounce: cfg.Timing.Debounce, MaxDebounce: cfg.Timing.Debounce,
		Reconciler: reconcile.Func(wakeStarved),
	}, {
		Name: proberName, Sources: []reconcile.Source{{Query: machines}}, Workers: 64, BackoffMax: 30 * time.Second,
		Reconciler: prober,
	}, {
		Name: "status", Sources: cluster.Sources(), Workers: 16, BackoffMax: 30 * time.Second,
		Debounce: 20 * time.Millisecond, // A tenant's machines tend to change together.
		Reconciler: &status.Reconciler{
			Store: cfg.Store, Access: clients, Modules: cfg.Modules, Logger: cfg.Logger, Timing: cfg.Timing, BuiltinAddons: cfg.BuiltinAddons,
		},
	}, {
		Name: addons.Name, Sources: cluster.Sources(), Workers: 16, BackoffMax: 30 * time.Second,
		Debounce:   cfg.Timing.FastProbeInterval / 4, // Its own status updates wake it.
		Reconciler: installer,
	}, {
		Name: "drain", Sources: []reconcile.Source{{Query: machines}}, Workers: 16, BackoffMax: 30 * time.Second,
		Reconciler: tenant.unlessRolledBack(tenant.disruptedTenant,
			&drain.Reconciler{Store: cfg.Store, Access: clients, Logger: cfg.Logger, Timing: cfg.Timing}),
	}, {
		Name: membersName, Sources: memberSources(), Workers: 4, BackoffMax: time.Minute,
		Debounce: cfg.Timing.Debounce, MaxDebounce: max(10*time.Second, cfg.Timing.Debounce),
		Reconciler: reconcile.Func(tenant.reconcileMembers),
	}, {
		Name: "snapshots", Sources: snapshots.Sources(), Workers: 4, BackoffMax: time.Minute,
		Reconciler: &snapshots.Reconciler{
			Store: cfg.Store, Access: clients, Archive: cfg.Archive, Logger: cfg.Logger, PolicyIsCurrent: tenant.databaseIsCurrent,
		},
	}, {
		Name: "restore", Sources: restore.Sources(), Workers: 4, BackoffMax: 30 * time.Second,
		Debounce: cfg.Timing.FastProbeInterval / 4, // Its own status updates wake it.
		Reconciler: tenant.unlessRolledBack(tenant.restoringTenant, &restore.Reconciler{
			Store: cfg.Store, Access: clients, Archive: cfg.Archive, Logger: cfg.Logger, Timing: cfg.Timing, HasQuorum: tenant.etcdHasQuorum,
		}),
	}, {
		Name: "restart", Sources: []reconcile.Source{{Query: machines}}, Workers: 16, BackoffMax: 30 * time.Second,
		Reconciler: tenant.unlessRolledBack(tenant.disruptedTenant,
			&restart.Reconciler{Store: cfg.Store, Access: clients, Logger: cfg.Logger, Timing: cfg.Timing}),
	}}
	if cfg.Region != nil {
		populated := slices.Concat(cluster.PopulatedSources(), cfg.Region.Sources())
		list = append(list, reconcile.Controller{
			Name: "backends", Sources: populated, Workers: 4, BackoffMax: 5 * time.Second,
			Debounce: cfg.Timing.FastProbeInterval / 4, MaxDebounce: cfg.Timing.FastProbeInterval,
			Reconciler: &backends.Reconciler{Store: cfg.Store, Region: cfg.Region, Logger: cfg.Logger},
		}, reconcile.Controller{
			Name: "repair", Sources: populated, Workers: 4, BackoffMax: 30 * time.Second, Debounce: cfg.Timing.Debounce,
			Reconciler: &repair.Reconciler{
				Store: cfg.Store, Region: cfg.Region, Modules: cfg.Modules, Access: clients, Logger: cfg.Logger, Timing: cfg.Timing,
				CheckProtection: cfg.CheckProtection, DatabaseIsCurrent: tenant.databaseIsCurrent,
			},
		})
	}
	return &Controllers{Access: clients, tenant: tenant, prober: prober, addons: installer}, list
}

// poolKey maps every event that may make a machine or its address available to a single key.
func poolKey(e store.Event) []string {
	if e.Type == store.Deleted || e.Object.Labels[cloudv1.LabelTenant] == "" {
		return []string{"unassigned"}
	}
	return nil
}

// Close closes the connections to machines.
func (c *Controllers) Close() {
	c.tenant.updater.Close()
	c.prober.Close()
	c.addons.Close()
	c.Access.Close()
}

// EtcdHasQuorum reports whether any etcd member of the tenant responds and has quorum.
func (c *Controllers) EtcdHasQuorum(ctx context.Context, tenant string) bool {
	s, err := cluster.Load(ctx, c.tenant.Store, tenant)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, quorumRequestTimeout)
	defer cancel()
	hasQuorum, _ := c.tenant.etcdHasQuorum(ctx, s) // A restore checks again before it changes anything.
	return hasQuorum
}

// VolumesAtRisk returns the volumes that a restore of the tenant would erase on its reachable machines.
func (c *Controllers) VolumesAtRisk(ctx context.Context, tenant string) []cloudv1.MachineVolumes {
	s, err := cluster.Load(ctx, c.tenant.Store, tenant)
	if err != nil {
		return nil
	}
	machines := cluster.Filter(s.ControlPlane(), func(m *cloud.Machine) bool {
		return m.Status.Connected && !m.Status.Maintenance && !cluster.Forced(m)
	})
	atRisk, _ := restore.VolumesAtRisk(ctx, c.Access, machines) // The restore inspects each machine again before wiping it.
	return atRisk
}

// AdoptSecrets calls [rotation.Rotator.Adopt].
func (c *Controllers) AdoptSecrets(ctx context.Context, tenant string, creds *machineapi.Credentials, user string) (*cloudv1.Rotation, error) {
	return c.tenant.rotator.Adopt(ctx, tenant, creds, user)
}

// Surplus returns the machines that the controllers would remove from s, which need not be stored.
func (c *Controllers) Surplus(s *cluster.Snapshot) []*cloud.Machine {
	return allocate.Surplus(s, c.tenant.Modules)
}

// RecordScaleDowns makes the choice of [Controllers.Surplus] binding. s must have been read in tx.
func (c *Controllers) RecordScaleDowns(tx store.Tx, s *cluster.Snapshot) error {
	return allocate.RecordScaleDowns(tx, s, c.tenant.Modules)
}

// Reboots returns the reason for each reboot that rolling out s would cause, by machine name.
func (c *Controllers) Reboots(ctx context.Context, s *cluster.Snapshot) map[string]string {
	return c.tenant.updater.Reboots(ctx, allocate.WithSettings(s))
}

// Plan returns what the tenant's next apply would do, including pending allocations and removals.
// It returns store.ErrNotFound for an unknown tenant, and cloud.ErrRefused if nothing can be planned.
func (c *Controllers) Plan(ctx context.Context, tenant string) (*apply.Plan, error) {
	spec, err := c.tenant.nextRun(ctx, tenant)
	if err != nil {
		return nil, err
	}
	return c.tenant.Applier.Plan(ctx, spec)
}

// RestoreState makes an earlier state version current on behalf of a user, provided that applying
// the spec to it would destroy nothing. It returns the same errors as Plan.
func (c *Controllers) RestoreState(ctx context.Context, tenant string, version int64, user string) (*apply.StateInfo, error) {
	spec, err := c.tenant.nextRun(ctx, tenant)
	if err != nil {
		return nil, err
	}
	return c.tenant.Applier.RestoreState(ctx, spec, version, user)
}
