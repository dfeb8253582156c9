// Package pools defines the StoragePool kind. Its controller probes the pools that are in a Ceph cluster,
// gives each host the keys for its disks, and erases the disks that the controllers of VMs and volumes release.
package pools

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

// labelBuiltIn keeps the default pool from being exported or pruned.
const labelBuiltIn = "freehold.dev/built-in"

type change = resource.Change[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus]

// Definition defines the StoragePool kind. sealer encrypts the keys of Ceph pools.
func Definition(sealer Sealer) *resource.Definition[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus] {
	return &resource.Definition[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus]{
		Info: &resource.Info{
			Kind: "StoragePool", Singular: "storage-pool", Plural: "storage-pools",
			Description: "A storage pool is a place that stores volumes and boot disks. The pool local is built in.",
			Storage:     atlas.StoragePools.Kind, NoFinalizers: true, WriteRole: rest.Admin,
			Verbs:         []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			ManagedLabels: []string{labelBuiltIn},
			Manifests:     meta.ManifestRules{Exported: true, Reproducible: true, Order: -4, OwnerLabel: labelBuiltIn},
			Health: summary.Rules{
				atlas.ReasonPoolUnreachable: meta.HealthFailing, atlas.ReasonPoolNotServing: meta.HealthFailing, reasonFailed: meta.HealthFailing,
				atlas.ReasonPoolFull: meta.HealthFailing,
			},
			Columns: []meta.Column{
				{Name: "DRIVER", JSONPath: "{.spec.driver}"},
				{Name: "READY", JSONPath: `{.status.conditions[?(@.type=="Ready")].status}`},
				{Name: "HOSTS", JSONPath: "{.status.hosts}"},
				{Name: "VOLUMES", JSONPath: "{.status.volumes}"},
				{Name: "ALLOCATED", JSONPath: "{.status.allocatedMiB}", Format: meta.FormatMebibytes},
				{Name: "AVAILABLE", JSONPath: "{.status.availableMiB}", Format: meta.FormatMebibytes},
				{Name: "SELECTOR", JSONPath: "{.spec.hostSelector}", Wide: true},
				{Name: "MESSAGE", JSONPath: `{.status.conditions[?(@.type=="Ready")].message}`, Wide: true},
			},
		},
		Default:  func(_ context.Context, c *change) error { return setDefaults(c, sealer) },
		Validate: validate,
		BeforeDelete: func(_ context.Context, c *change) error {
			if err := checkUnused(c); err != nil {
				return err
			}
			return detachFences(c.Tx, c.Old)
		},
		Derive:    derive,
		Join:      measure,
		Summarize: summarize,
		Export: func(_ store.Reader, p *atlas.StoragePool, e *resource.Export) error {
			if p.Spec.Ceph != nil {
				e.Lacks("spec.ceph.key")
			}
			return nil
		},
	}
}

// EnsureDefault stores the built-in pool, so that it is listed. Disks can use it even if that fails.
func EnsureDefault(ctx context.Context, s store.Store) error {
	return s.Update(ctx, func(tx store.Tx) error {
		if pool, err := atlas.Lookup(tx, atlas.StoragePools, atlasv1.DefaultStoragePool); pool != nil || err != nil {
			return err
		}
		return atlas.StoragePools.Create(tx, &atlas.StoragePool{
			Name: atlasv1.DefaultStoragePool, Labels: map[string]string{labelBuiltIn: "true"},
			Spec: atlasv1.StoragePoolSpec{Driver: atlasv1.DriverLocal},
		})
	})
}

func derive(p *atlasv1.StoragePool) {
	if p.Spec.Ceph == nil {
		p.Status.Readiness = resource.Ready(p.Metadata)
		return
	}
	p.Status.Shared = true
	p.Spec.Ceph = new(*p.Spec.Ceph)
	p.Spec.Ceph.Key = ""
}

func summarize(p *atlasv1.StoragePool, s *meta.Summary) {
	byFault := map[string][]string{}
	for _, f := range p.Status.HostFaults {
		byFault[f.Message] = append(byFault[f.Message], f.Host)
	}
	if len(byFault) > 0 {
		message := "some hosts cannot use the pool: " + atlas.DescribeObstacles(byFault)
		summary.Raise(s, meta.HealthWarning, meta.Condition{Reason: "HostFaults", Message: message, LastTransitionTime: s.UpdatedAt})
	}
}

// disksOf returns the VMs and volumes of the named pool.
func disksOf(r store.Reader, name string) ([]*atlas.VM, []*atlas.Volume, error) {
	vms, vmErr := atlas.FindVMs(r, atlas.BySpec, atlas.Reference("storagePool", name))
	volumes, volumeErr := atlas.FindVolumes(r, atlas.ByPool, name)
	if err := cmp.Or(vmErr, volumeErr); err != nil {
		return nil, nil, fmt.Errorf("find the disks of storage pool %s: %w", name, err)
	}
	return vms, volumes, nil
}

func checkUnused(c *change) error {
	if c.Name == atlasv1.DefaultStoragePool {
		return rest.Conflict("cannot delete storage pool %q: it is built in", c.Name)
	}
	vms, volumes, err := disksOf(c.Tx, c.Name)
	if err != nil {
		return err
	}
	var names []string
	for _, v := range volumes {
		names = append(names, v.Name)
	}
	if len(names) > 0 {
		return rest.InUse(atlas.Users("Volume", names...), "cannot delete storage pool %q: it has the volumes %s; first delete them, or move them to another pool",
			c.Name, atlas.Abbreviate(names, 10))
	}
	if users := atlas.VMUsers(vms); len(users) > 0 {
		return rest.InUse(users, "cannot delete storage pool %q: it has the boot disk of %s; first delete each of them",
			c.Name, atlas.DescribeUsers(users))
	}
	return checkNoUnknownDisks(c.Tx, c.Name, c.Old.Status.HostFaults)
}

// checkNoUnknownDisks ignores the hosts that cannot use the pool, because creating it again may be the remedy.
func checkNoUnknownDisks(r store.Reader, pool string, faults []atlasv1.HostFault) error {
	hosts, _, err := atlas.Hosts.List(r, store.Query{})
	if err != nil {
		return fmt.Errorf("list hosts: %w", err)
	}
	const format = `cannot delete storage pool %q: host %s has the unknown disk %s in it; see "freehold get differences"`
	for _, h := range hosts {
		if slices.ContainsFunc(faults, func(f atlasv1.HostFault) bool { return f.Host == h.Name }) {
			continue
		}
		for _, vm := range h.Status.UnknownVMs {
			if vm.StoragePool == pool {
				return rest.Conflict(format, pool, h.Name, vm.ID)
			}
		}
		for _, v := range h.Status.UnknownVolumes {
			if v.StoragePool == pool {
				return rest.Conflict(format, pool, h.Name, v.ID)
			}
		}
	}
	return nil
}

// detachFences removes a pool that is being deleted from all fences. A block applies to a whole cluster, so another pool
// of that cluster inherits it, preferably a ready one.
// Without one, nothing could lift the block, which is acceptable only for a removed host.
func detachFences(tx store.Tx, pool *atlas.StoragePool) error {
	fences, _, err := atlas.Fences.List(tx, store.Query{})
	if err != nil {
		return fmt.Errorf("list fences: %w", err)
	}
	pools, err := listShared(tx)
	if err != nil {
		return err
	}
	heirs := slices.DeleteFunc(pools, func(other *atlas.StoragePool) bool {
		return other.Name == pool.Name || other.Status.ClusterID != pool.Status.ClusterID
	})
	firstReady := slices.IndexFunc(heirs, func(p *atlas.StoragePool) bool { return atlas.IsTrue(p.Status.Readiness, meta.ConditionReady) })
	for _, fence := range fences {
		addresses := fence.Status.Addresses
		blocked := addresses[pool.Name]
		if len(blocked) == 0 {
			continue
		}
		host, err := atlas.Lookup(tx, atlas.Hosts, fence.Name)
		if err != nil {
			return fmt.Errorf("get host %s: %w", fence.Name, err)
		}
		switch {
		case len(heirs) > 0:
			name := heirs[max(firstReady, 0)].Name
			addresses[name] = distinct(slices.Concat(addresses[name], blocked))
		case host != nil && host.UID == fence.Status.HostUID:
			return rest.Conflict("cannot delete storage pool %[1]q: host %[2]s is fenced in its cluster; bring the host back or, "+
				`if it is permanently lost, power it off and run "freehold delete host %[2]s --force"`, pool.Name, host.Name)
		}
		delete(addresses, pool.Name)
		if err := atlas.Fences.Update(tx, fence); err != nil {
			return fmt.Errorf("store the fence of host %s: %w", fence.Name, err)
		}
	}
	return nil
}

func measure(r store.Reader, pool *atlasv1.StoragePool) error {
	name, s := pool.Metadata.Name, &pool.Status
	selector, err := labels.Parse(pool.Spec.HostSelector)
	if err != nil {
		return fmt.Errorf("parse the selector of storage pool %s: %w", name, err)
	}
	members, _, err := atlas.Hosts.List(r, store.Query{Selector: selector})
	if err != nil {
		return fmt.Errorf("list hosts: %w", err)
	}
	vms, volumes, err := disksOf(r, name)
	if err != nil {
		return err
	}
	s.Hosts = int64(len(members))
	s.Volumes = int64(len(volumes))
	for _, v := range volumes {
		s.AllocatedMiB += atlas.VolumeMiB(v)
	}
	if s.Shared {
		for _, vm := range vms {
			s.AllocatedMiB += vm.Spec.DiskMiB
		}
		return nil
	}
	for _, host := range members {
		s.AvailableMiB += atlas.FreeDiskMiB(host)
	}
	return nil
}
