package volumes

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// errWrongID keeps a host from choosing a volume's ID, which names the namespace that it gets a key for.
var errWrongID = errors.New("the host has responded with another volume")

// run is one reconcile of one volume.
type run struct {
	*Controller
	volume *atlas.Volume
	id     string
	// copies is described in [facts]. clients has the fences with which they were read, so no request of
	// an earlier run can take effect on those hosts.
	copies  map[string]*metalv1.Volume
	clients map[string]*metal.Client
	// failures is described in [facts].
	failures map[string]error
	// migration is the migration that the volume's VM was in before the copies were read, or "".
	migration string
}

func (c *Controller) reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	v, err := atlas.Load(ctx, c.cfg.Store, atlas.Volumes, name)
	if v == nil {
		c.noteRead(name, false)
		return reconcile.Result{}, err
	}
	r := &run{Controller: c, volume: v, id: atlas.VolumeID(v), copies: map[string]*metalv1.Volume{}, clients: map[string]*metal.Client{}}
	if informed, err := r.readCopies(ctx); err != nil || !informed {
		return reconcile.Result{After: time.Second}, err
	}
	next, err := r.advance(ctx)
	switch {
	case errors.Is(err, store.ErrConflict):
		return reconcile.Result{}, nil // the change has queued the volume again
	case err != nil:
		return reconcile.Result{}, err
	case next.action == doFinalize:
		return reconcile.Result{}, nil
	case next.action != doNothing:
		return reconcile.Result{After: minPoll}, nil
	case next.ready && v.Status.FormerStoragePool == "":
		return reconcile.Result{}, nil
	}
	return reconcile.Result{After: pollDelay(v)}, nil
}

// pollDelay grows with the time that v has gone without a change.
func pollDelay(v *atlas.Volume) time.Duration {
	return min(max(time.Since(v.UpdatedAt)/4, minPoll), maxPoll)
}

// readCopies reads the volume from each host that may have it, unless the server has just started.
func (r *run) readCopies(ctx context.Context) (informed bool, _ error) {
	hosts := map[string]*atlas.Host{}
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		if informed, err = r.isInformed(view); err != nil || !informed {
			return err
		}
		if r.migration, err = migrationOf(view, r.volume); err != nil {
			return err
		}
		expected, err := atlas.VolumeHosts(view, r.volume)
		if err != nil {
			return err
		}
		return addHosts(view, hosts, slices.Concat(expected, r.volume.Status.StrayCopies, slices.Collect(maps.Keys(r.reported(r.id))))...)
	})
	if err != nil || !informed {
		return false, err
	}
	failures := map[string]error{}
	for _, name := range slices.Sorted(maps.Keys(hosts)) {
		if !atlas.HostResponds(hosts[name]) {
			continue
		}
		if err := r.readCopy(ctx, hosts[name]); err != nil {
			failures[name] = err
		}
	}
	if r.noteRead(r.volume.Name, len(failures) > 0) >= readPatience {
		r.failures = failures
	}
	return true, ctx.Err()
}

// migrationOf returns the migration of the VM that holds v, or "".
func migrationOf(view store.Reader, v *atlas.Volume) (string, error) {
	if v.Status.VirtualMachine == "" {
		return "", nil
	}
	vm, err := atlas.Lookup(view, atlas.VMs, v.Status.VirtualMachine)
	if vm == nil {
		return "", err
	}
	return vm.Status.Migration, nil
}

// addHosts adds those of the named hosts that exist to hosts.
func addHosts(view store.Reader, hosts map[string]*atlas.Host, names ...string) error {
	for _, name := range names {
		if name == "" || hosts[name] != nil {
			continue
		}
		host, err := atlas.Lookup(view, atlas.Hosts, name)
		if err != nil {
			return fmt.Errorf("get host %s: %w", name, err)
		}
		if host != nil {
			hosts[name] = host
		}
	}
	return nil
}

func (r *run) readCopy(ctx context.Context, host *atlas.Host) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	client := r.cfg.Connect(host).WithFence(metal.NewFence())
	switch seen, err := client.GetVolume(ctx, r.id); {
	case err == nil && seen.ID != r.id:
		return errWrongID
	case err == nil:
		r.copies[host.Name] = seen
	case metal.ErrorCode(err) == metalv1.CodeNotFound:
		r.copies[host.Name] = nil
	default:
		return err
	}
	r.clients[host.Name] = client
	return nil
}

// advance takes the next step, and stores the status.
func (r *run) advance(ctx context.Context) (step, error) {
	if r.restoredSince() {
		v := *r.volume
		atlas.ClearAwaitsRestore(&v.Metadata)
		return step{}, r.cfg.Store.Update(ctx, func(tx store.Tx) error { return atlas.Volumes.Update(tx, new(v)) })
	}
	if recovered, err := r.recoverMetadata(ctx); err != nil || recovered {
		return step{}, err
	}
	var f *facts
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		f, err = r.gather(view)
		return err
	})
	if err != nil {
		return step{}, err
	}
	status, next := decide(f)
	var failure error
	if err := r.send(ctx, f, next); err != nil {
		failure = reconcile.Expected(fmt.Errorf("host %s: %w", next.host, err))
		if next.lacksKey(err) {
			failure = reconcile.RetryAfter(pollDelay(r.volume), failure)
		}
		next = next.failed(err)
	}
	next = r.erase(f, &status, next)
	next.report(&status, r.volume.Generation)
	if next.action != doFinalize && resource.EqualJSON(status, r.volume.Status) {
		return next, failure
	}
	return next, cmp.Or(r.save(ctx, status, next), failure)
}

func (r *run) save(ctx context.Context, status atlasv1.VolumeStatus, next step) error {
	old := &r.volume.Status
	startsMove := old.Move == nil && status.Move != nil
	startsCopy := old.TargetStoragePool == "" && status.TargetStoragePool != ""
	allocates := status.ID == "" && status.Host != old.Host
	err := r.cfg.Store.Update(ctx, func(tx store.Tx) error {
		v := *r.volume
		v.Status = status
		if startsMove || startsCopy || allocates {
			// Decide again in the transaction, so that nothing else is given the same space.
			f, err := r.gather(tx)
			if err != nil {
				return err
			}
			v.Status, next = decide(f)
			next.report(&v.Status, v.Generation)
		}
		if next.action == doFinalize {
			v.Status = atlasv1.VolumeStatus{Readiness: v.Status.Readiness, State: atlasv1.VolumeUnallocated}
			atlas.RemoveFinalizer(&v.Metadata)
			if err := tx.DeleteBlob(sequenceBlob(&v)); err != nil {
				return fmt.Errorf("delete the sequence number: %w", err)
			}
		}
		return atlas.SaveVolume(tx, &v)
	})
	for _, host := range atlas.Union(old.StrayCopies, status.StrayCopies) {
		r.wake(hostController, host)
	}
	return err
}

// gather returns store.ErrConflict if the volume or the migration of its VM has changed since its copies were read.
func (r *run) gather(view store.Reader) (*facts, error) {
	v, err := atlas.Lookup(view, atlas.Volumes, r.volume.Name)
	if v == nil || v.Revision != r.volume.Revision {
		return nil, cmp.Or(err, store.ErrConflict)
	}
	migration, err := migrationOf(view, v)
	if err != nil {
		return nil, fmt.Errorf("get the VM of volume %s: %w", v.Name, err)
	}
	// A copy that was read during a migration would look abandoned once the migration has ended.
	if migration != r.migration {
		r.wake(volumeController, v.Name)
		return nil, store.ErrConflict
	}
	f := &facts{
		volume: v, copies: maps.Clone(r.copies), holders: map[string]*atlas.VM{}, hosts: map[string]*atlas.Host{},
		failures: r.failures, now: time.Now().UTC(), started: r.started, moveID: strings.ToLower(rand.Text()),
	}
	for _, add := range []func(store.Reader, *facts) error{gatherHosts, gatherPools, r.gatherDoubt, r.gatherVMs, gatherDrain, gatherRoom} {
		if err := add(view, f); err != nil {
			return nil, fmt.Errorf("read what volume %s depends on: %w", v.Name, err)
		}
	}
	return f, nil
}

func gatherHosts(view store.Reader, f *facts) error {
	s := &f.volume.Status
	names := slices.Concat([]string{s.Host}, s.StrayCopies, slices.Collect(maps.Keys(f.copies)))
	if s.Move != nil {
		names = append(names, s.Move.Destination)
	}
	if err := addHosts(view, f.hosts, names...); err != nil {
		return err
	}
	maps.DeleteFunc(f.copies, func(host string, _ *metalv1.Volume) bool { return f.hosts[host] == nil })
	return nil
}

func (r *run) gatherVMs(view store.Reader, f *facts) (err error) {
	for host, seen := range f.copies {
		if seen == nil || seen.VirtualMachineID == "" {
			continue
		}
		if f.holders[host], err = atlas.LookupByMetalID(view, seen.VirtualMachineID); err != nil {
			return err
		}
	}
	if f.volume.Status.Recovering {
		if f.failingOver, err = atlas.RecoveredWith(view, f.volume.Name); err != nil {
			return err
		}
	}
	users, err := atlas.VolumeUsers(view, f.volume.Name)
	for _, vm := range users {
		if err := addHosts(view, f.hosts, vm.Status.Host); err != nil {
			return err
		}
		if !vm.Deleting() && f.hosts[vm.Status.Host] != nil && vm.Status.State != atlasv1.StateLost {
			f.user = vm
		}
	}
	if f.user != nil && f.user.Status.ID != "" {
		f.hold = r.cfg.Hold(f.user)
	}
	return err
}

func gatherDrain(view store.Reader, f *facts) error {
	host := f.hosts[f.volume.Status.Host]
	if host == nil || !host.Spec.Drain {
		return nil
	}
	disputed, err := atlas.Disputed(view, host.Name)
	if err != nil {
		return err
	}
	f.draining = !disputed
	neighbors, err := atlas.FindVolumes(view, atlas.ByHost, host.Name)
	for _, v := range neighbors {
		if v.Status.Move != nil {
			f.leaving++
		}
	}
	return err
}

func gatherRoom(view store.Reader, f *facts) error {
	host := f.volume.Status.Host
	withUser := f.user != nil && f.user.Status.Host == host && f.inUseOn(host) && f.has(host, metalv1.VolumeReady)
	atRest := f.user == nil && !f.draining
	if !changesPool(f.volume) && (withUser || atRest) {
		return nil
	}
	region, err := placement.Load(view)
	if err != nil {
		return err
	}
	f.candidates = region.Hosts()
	f.need, err = placement.DescribeVolume(view, f.volume)
	return err
}

// send makes the request of a step, if it has one.
func (r *run) send(ctx context.Context, f *facts, next step) (err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	v, client := r.volume, r.clients[next.host]
	var encoded string
	if next.action == doCreate || next.action == doPublish {
		if encoded, err = r.nextManifest(ctx); err != nil {
			return err
		}
	}
	switch move := v.Status.Move; next.action {
	case doCreate:
		spec := metalv1.VolumeSpec{SizeMiB: v.Spec.SizeMiB, StoragePool: next.pool, Existing: v.Status.Recovering, Manifest: encoded}
		_, err = client.CreateVolume(ctx, r.id, spec)
	case doGrow:
		_, err = client.UpdateVolume(ctx, r.id, metalv1.VolumeUpdate{SizeMiB: v.Spec.SizeMiB})
	case doPublish:
		_, err = client.UpdateVolume(ctx, r.id, metalv1.VolumeUpdate{Manifest: encoded})
	case doCopy:
		_, err = client.UpdateVolume(ctx, r.id, metalv1.VolumeUpdate{StoragePool: &next.pool})
	case doExport:
		_, err = client.ExportVolume(ctx, r.id, metalv1.VolumeExport{Move: move.ID, Destination: move.Destination})
	case doReceive:
		from := f.hosts[v.Status.Host].Status.Registration
		source := &metalv1.VolumeSource{Move: move.ID, URL: "https://" + netip.AddrPortFrom(from.Address, uint16(from.CoordinationPort)).String()}
		own := r.copies[v.Status.Host]
		_, err = client.CreateVolume(ctx, r.id, metalv1.VolumeSpec{SizeMiB: own.SizeMiB, StoragePool: own.StoragePool, Manifest: own.Manifest, Source: source})
	case doActivate:
		_, err = client.ActivateVolume(ctx, r.id, r.copies[next.host].Move)
	case doDelete:
		err = client.DeleteVolume(ctx, r.id, r.copies[next.host].Move)
	}
	return err
}
