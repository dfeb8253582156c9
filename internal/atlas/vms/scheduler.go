package vms

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// batchSize limits the VMs in one transaction of the scheduler, which blocks all other writers.
const batchSize = 200

// reportPoll is how often the scheduler checks whether all hosts have sent their first report.
const reportPoll = 250 * time.Millisecond

var unplaced = store.Query{Kind: atlas.VMs.Kind.Name, Index: atlas.ByHost, Value: atlas.Unplaced}

// schedulerSources selects whatever can make a VM placeable. Watching hosts also covers released
// reservations, because each release updates the host's allocation.
func schedulerSources() []reconcile.Source {
	key := []string{"region"}
	always := func(store.Event) []string { return key }
	sources := []reconcile.Source{
		{Query: unplaced, Keys: always},
		{Query: store.Query{Kind: atlas.VMs.Kind.Name}, Keys: func(e store.Event) []string {
			if e.Object.Deleting() {
				return key // its addresses become free
			}
			return nil
		}},
	}
	for _, kind := range []store.Kind{
		atlas.Hosts.Kind, atlas.HostEvidence.Kind, atlas.Images.Kind, atlas.Restores.Kind, atlas.AddressPools.Kind, atlas.ReservedAddresses.Kind,
		atlas.Volumes.Kind, atlas.StoragePools.Kind, atlas.Networks.Kind, atlas.Fences.Kind,
	} {
		sources = append(sources, reconcile.Source{Query: store.Query{Kind: kind.Name}, Keys: always})
	}
	return sources
}

// schedule places all unplaced VMs that can be placed, oldest first.
func (c *Controller) schedule(ctx context.Context, _ string) (reconcile.Result, error) {
	early, err := c.awaitReports(ctx)
	if err != nil {
		return reconcile.Result{}, err
	}
	var names []string
	err = c.cfg.Store.View(ctx, func(r store.Reader) error {
		list, err := r.List(unplaced)
		if err != nil {
			return err
		}
		byAge := func(a, b *store.Object) int { return a.CreatedAt.Compare(b.CreatedAt) }
		for _, o := range slices.SortedStableFunc(slices.Values(list.Objects), byAge) {
			names = append(names, o.Name)
		}
		return nil
	})
	if err != nil {
		return reconcile.Result{}, err
	}
	for names := range slices.Chunk(names, batchSize) {
		var took time.Duration
		err := c.cfg.Store.Update(ctx, func(tx store.Tx) error {
			defer func(start time.Time) { took = time.Since(start) }(time.Now())
			b := &batch{
				tx: tx, mesh: c.cfg.Mesh, early: early, exists: c.isReported,
				sources: map[string]origin{}, failures: map[any]verdict{},
			}
			for _, name := range names {
				if err := b.schedule(name); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return reconcile.Result{}, err
		}
		// Leave half of the time to other writers. This also lets the next batch fill up.
		select {
		case <-ctx.Done():
		case <-time.After(took):
		}
	}
	if early.reason != "" {
		return reconcile.Result{After: reportPoll}, nil
	}
	return reconcile.Result{}, nil
}

// batch is one transaction of the scheduler.
type batch struct {
	tx   store.Tx
	mesh netip.Prefix
	// early is the verdict of awaitReports. Unless it is zero, it is too early to place any VM.
	early verdict
	// exists reports whether a host already has a VM. The VM controller then assigns it to that host.
	exists func(*atlas.VM) bool
	// region is loaded on first use.
	region  *placement.Region
	sources map[string]origin
	// failures is keyed by sizeRequest and addressRequest. A batch frees nothing, so a request that has
	// failed would fail again.
	failures map[any]verdict
}

type sizeRequest struct {
	atlasv1.Resources
	atlasv1.Placement
	architecture string
	pool         string
	volumes      string
	devices      string
}

type addressRequest struct{ network, pool, reserved string }

func (b *batch) schedule(name string) error {
	vm, err := atlas.Lookup(b.tx, atlas.VMs, name)
	if err != nil || vm == nil || vm.Deleting() || vm.Status.Host != "" || b.exists(vm) {
		return err
	}
	before := cloneStatus(vm.Status)
	v, err := b.place(vm)
	if err != nil {
		return err
	}
	if vm.Status.Host == "" {
		vm.Status = cloneStatus(before)
		vm.Status.State = atlasv1.StatePending
	}
	v.apply(vm)
	if resource.EqualJSON(vm.Status, before) {
		return nil
	}
	return atlas.SaveVM(b.tx, vm)
}

// place gives vm a reservation and addresses, and sets status.host if it got both.
func (b *batch) place(vm *atlas.VM) (v verdict, err error) {
	if b.early.reason != "" {
		return b.early, nil
	}
	s := &vm.Spec
	source, err := b.originOf(vm)
	if err != nil {
		return v, err
	}
	switch {
	case source.wait.reason != "":
		return source.wait, nil
	case s.DiskMiB < source.content.DiskMiB:
		return stalled(paceIdle, reasonUnschedulable, "spec.diskMiB must be at least %d, the size of %q", source.content.DiskMiB, cmp.Or(s.Image, s.Snapshot, s.Backup)), nil
	}
	if errs := validateBoot(s, source.content); len(errs) > 0 { // the image was not ready at admission
		return stalled(paceIdle, reasonImageUnsuitable, "%s", errs.ToAggregate()), nil
	}
	vm.Status.Hardware = completeHardware(vm, source.content)
	plan, err := planDevices(b.tx, vm, &metalv1.Desired{})
	if err != nil {
		return v, err
	}
	if plan.wait.reason != "" {
		return plan.wait, nil
	}
	if v, err = b.awaitDisks(vm); err != nil || v.reason != "" {
		return v, err
	}
	size := sizeRequest{
		s.Resources, s.Placement, source.content.Architecture, s.StoragePool, strings.Join(atlas.VolumeNames(s), ","), fmt.Sprint(vm.Status.Hardware, s.NICs),
	}
	address := addressRequest{s.Network.Name, s.Network.AddressPool, s.Network.ReservedAddress}
	v = cmp.Or(b.failures[size], b.failures[address])
	if v.reason != "" {
		return v, nil
	}
	if b.region == nil {
		if b.region, err = placement.Load(b.tx); err != nil {
			return v, err
		}
	}
	host, err := b.region.Place(vm, size.architecture, "")
	if noFit, ok := errors.AsType[*placement.NoFitError](err); ok {
		v = waiting(paceIdle, reasonUnschedulable, "%s", noFit)
		// Do not stall while a host is not Ready, because it may be about to join or return.
		v.stalled, err = allHostsReady(b.tx)
		b.failures[size] = v
		return v, err
	}
	if err != nil {
		return v, err
	}
	if err = addresses.Assign(b.tx, vm, b.mesh); errors.Is(err, addresses.ErrExhausted) || errors.Is(err, addresses.ErrAttached) {
		b.region = nil // reload it, because Place has already counted this VM
		b.failures[address] = stalled(paceIdle, reasonNoAddress, "%s", err)
		if errors.Is(err, addresses.ErrAttached) {
			b.failures[address] = waiting(paceIdle, reasonAddressMoving, "%s", err)
		}
		return b.failures[address], nil
	}
	vm.Status.Host = host
	vm.Status.State = atlasv1.StateCreating
	vm.Status.Restarts = s.Restarts
	return inProgress(vm), err
}

// awaitDisks returns why the storage of vm makes it too early to choose a host, or the zero verdict.
func (b *batch) awaitDisks(vm *atlas.VM) (verdict, error) {
	pool, err := atlas.LookupPool(b.tx, vm.Spec.StoragePool)
	if err != nil || pool.Unready != "" || len(vm.Spec.Volumes) == 0 {
		return awaitPool(pool), err
	}
	set, err := volumes.Of(b.tx, vm)
	if err != nil {
		return verdict{}, err
	}
	if w := set.Unplaceable(); w != nil {
		return awaitVolume(w), nil
	}
	for _, name := range set.Pools() {
		if pool, err := atlas.LookupPool(b.tx, name); err != nil || pool.Unusable() != "" {
			return awaitPool(pool), err
		}
	}
	return verdict{}, nil
}

// originOf reads each image only once.
func (b *batch) originOf(vm *atlas.VM) (source origin, err error) {
	if atlas.AwaitsRestore(&vm.Metadata) || vm.Spec.Image == "" {
		return originOf(b.tx, vm)
	}
	source, known := b.sources[vm.Spec.Image]
	if !known {
		source, err = originOf(b.tx, vm) // an error ends the batch
		b.sources[vm.Spec.Image] = source
	}
	return source, err
}

func allHostsReady(r store.Reader) (bool, error) {
	hosts, _, err := atlas.Hosts.List(r, store.Query{})
	return !slices.ContainsFunc(hosts, func(h *atlas.Host) bool { return !atlas.HostReady(h) }), err
}
