package volumes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// reconcileUnknown keeps a difference for each volume of a host that the server does not use, and carries
// out its resolution. host and report are nil if the host was removed.
func (c *Controller) reconcileUnknown(ctx context.Context, name string, host *atlas.Host, report map[string]metalv1.Volume) (reconcile.Result, error) {
	var suspects []string
	var recorded []*differences.Difference
	err := c.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		for _, id := range slices.Sorted(maps.Keys(report)) {
			v, err := atlas.LookupByVolumeID(r, id)
			if err != nil {
				return err
			}
			if v == nil || slices.Contains(v.Status.StrayCopies, name) {
				suspects = append(suspects, id)
			}
		}
		recorded, _, err = differences.Type.List(r, store.Query{Prefix: differences.Name(atlas.UnknownVolumeReference(name, ""))})
		return err
	})
	for _, d := range recorded {
		suspects = append(suspects, d.Status.Object.Name)
	}
	if err != nil || len(suspects) == 0 {
		return reconcile.Result{}, err
	}
	var errs []error
	for _, id := range atlas.Union(suspects) {
		u := &unknownVolume{Controller: c, host: name, id: id}
		if err := u.resolve(ctx, host); err != nil {
			errs = append(errs, reconcile.Expected(fmt.Errorf("examine volume %s on host %s: %w", id, name, err)))
		}
	}
	return reconcile.Result{After: maxPoll}, errors.Join(errs...)
}

// unknownVolume is a copy that the server may have no use for.
type unknownVolume struct {
	*Controller
	host, id string
	// seen is nil if the copy or its host is gone.
	seen *metalv1.Volume
	// stray is set if the database has the volume, but uses another copy.
	stray bool
}

func (u *unknownVolume) resolve(ctx context.Context, host *atlas.Host) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	var client *metal.Client
	if host != nil {
		// Set the fence before reading the resolution, so that a later adoption invalidates a late deletion.
		client = u.cfg.Connect(host).WithFence(metal.NewFence())
		seen, err := client.GetVolume(ctx, u.id)
		if err != nil && metal.ErrorCode(err) != metalv1.CodeNotFound {
			return err
		}
		if err == nil && seen.ID != u.id {
			return errWrongID
		}
		if err == nil && seen.State != metalv1.VolumeDeleting {
			u.seen = seen
		}
	}
	var pending meta.Resolution
	err := u.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
		pending, err = u.record(tx)
		return err
	})
	switch {
	case err != nil || pending == "":
		return err
	case pending == meta.ResolutionEnforce:
		err = client.DeleteVolume(ctx, u.id, u.seen.Move)
	default:
		_, err = client.ActivateVolume(ctx, u.id, u.seen.Move)
	}
	if err == nil {
		u.wake(hostController, u.host)
	}
	return err
}

// record stores the difference, and carries out an adoption. It returns a resolution for which the host
// has yet to delete or activate the copy.
func (u *unknownVolume) record(tx store.Tx) (meta.Resolution, error) {
	known, err := atlas.LookupByVolumeID(tx, u.id)
	if err != nil {
		return "", err
	}
	if u.seen == nil || (known != nil && !slices.Contains(known.Status.StrayCopies, u.host)) {
		return "", u.forget(tx)
	}
	u.stray = known != nil
	adopted := recordOf(u.host, u.seen)
	finding := meta.Finding{Object: atlas.UnknownVolumeReference(u.host, u.id), Type: meta.DifferenceUnknown}
	if known != nil {
		u.describeStray(&finding, known)
	} else if err := u.describeUnknown(tx, &finding, adopted); err != nil {
		return "", err
	}
	refusal := u.unusable()
	if refusal != "" {
		finding.Accept = meta.Outcome{Refusal: refusal}
	}
	resolution, err := differences.Record(tx, finding)
	switch {
	case err != nil:
		return "", err
	case resolution == meta.ResolutionEnforce && u.seen.VirtualMachineID != "":
		return "", u.awaitHolder(tx)
	case resolution != meta.ResolutionAccept || u.seen.State == metalv1.VolumeReceived:
		return resolution, u.list(tx, atlasv1.UnknownVolume{ID: u.id, SizeMiB: u.seen.SizeMiB, StoragePool: u.seen.StoragePool})
	case known == nil:
		err = atlas.Volumes.Create(tx, adopted)
		if err == nil {
			err = saveSequence(tx, adopted, manifestOf(u.seen).Sequence)
		}
	default:
		others := slices.DeleteFunc(append(known.Status.StrayCopies, known.Status.Host), func(host string) bool { return host == u.host })
		if adopted.Status.StoragePool != known.Status.StoragePool {
			known.Spec.StoragePool = adopted.Spec.StoragePool // otherwise this copy would be moved over the other
		}
		known.Status = adopted.Status
		known.Status.StrayCopies = others
		err = atlas.SaveVolume(tx, known)
	}
	if err != nil {
		return "", fmt.Errorf("adopt the volume: %w", err)
	}
	return "", u.forget(tx)
}

// awaitHolder lets the deletion of the copy wait for that of the unknown VM that holds it. It fails the resolution if the
// database has that VM, or the operator has not asked to delete it.
func (u *unknownVolume) awaitHolder(tx store.Tx) error {
	holder := u.seen.VirtualMachineID
	known, err := atlas.LookupByMetalID(tx, holder)
	if err != nil {
		return fmt.Errorf("look up VM %s: %w", holder, err)
	}
	d, err := differences.Lookup(tx, atlas.UnknownReference(u.host, holder))
	if err != nil {
		return fmt.Errorf("get the difference of VM %s: %w", holder, err)
	}
	// The VM's difference may be gone before the copy is seen to be released.
	isBeingDeleted := d == nil || d.Spec.Resolution == meta.ResolutionEnforce
	if known == nil && isBeingDeleted {
		return nil
	}
	cause := fmt.Errorf("VM %s holds the volume; first detach it, or delete that VM", holder)
	return differences.Fail(tx, atlas.UnknownVolumeReference(u.host, u.id), cause)
}

func (u *unknownVolume) forget(tx store.Tx) error {
	return errors.Join(u.list(tx), differences.Clear(tx, atlas.UnknownVolumeReference(u.host, u.id)))
}

// list replaces or removes the volume's entry in the status of its host.
func (u *unknownVolume) list(tx store.Tx, entry ...atlasv1.UnknownVolume) error {
	host, err := atlas.Lookup(tx, atlas.Hosts, u.host)
	if host == nil {
		return err
	}
	s := &host.Status
	s.UnknownVolumes = slices.DeleteFunc(s.UnknownVolumes, func(v atlasv1.UnknownVolume) bool { return v.ID == u.id })
	s.UnknownVolumes = append(s.UnknownVolumes, entry...)
	slices.SortFunc(s.UnknownVolumes, func(a, b atlasv1.UnknownVolume) int { return cmp.Compare(a.ID, b.ID) })
	return atlas.SaveHost(tx, host)
}

// unusable returns why the state of the copy rules out its adoption, or "".
func (u *unknownVolume) unusable() string {
	switch u.seen.State {
	case metalv1.VolumeReceiving:
		return "this copy is incomplete; adopt the one that it was being copied from"
	case metalv1.VolumeMigrating:
		if u.stray {
			return lockedCopy
		}
		return "a migration has locked the volume; adopt its VM, and wait for the migration to end"
	case metalv1.VolumeReceived:
		for host, state := range u.reported(u.id) {
			// A stray copy may be from a committed move, and so newer than a writable one.
			original := state == metalv1.VolumeExported || (state == metalv1.VolumeReady && !u.stray)
			if host != u.host && original {
				return "this copy is from an unfinished move; adopt the one that it was copied from"
			}
		}
	}
	return ""
}

func (u *unknownVolume) describeStray(f *meta.Finding, v *atlas.Volume) {
	s := &v.Status
	f.Message = fmt.Sprintf("host %s has a second copy of volume %s, which the database has on host %s", u.host, v.Name, s.Host)
	f.Accept.Description = fmt.Sprintf("use this copy, which may lack later writes; the one on host %s is kept, and gets a difference", s.Host)
	f.Enforce = u.deletion()
	switch {
	case s.State == atlasv1.VolumeLost:
		f.Message = fmt.Sprintf("host %s has a copy of volume %s, which is Lost", u.host, v.Name)
		f.Accept.Description = "use this copy, which may lack later writes"
	case s.VirtualMachine != "" || s.Move != nil:
		f.Accept = meta.Outcome{Refusal: "the other copy is in use; first detach volume " + v.Name}
	}
	inDoubt := s.State == atlasv1.VolumeLost || s.State == atlasv1.VolumeUnknown || Damaged(v)
	// The erasure of a shared volume waits for every host that has a record of it.
	holdsUpDeletion := v.Deleting() && u.seen.StoragePool != ""
	if inDoubt && !holdsUpDeletion {
		f.Enforce = meta.Outcome{Refusal: "this may be the only good copy; to erase it, first repair or delete volume " + v.Name}
	}
	if v.Deleting() {
		f.Accept = meta.Outcome{Refusal: "the volume is being deleted; this copy can be adopted afterward"}
	}
}

// describeUnknown completes the finding of a volume that would be adopted as v. It renames v if necessary.
func (u *unknownVolume) describeUnknown(r store.Reader, f *meta.Finding, v *atlas.Volume) error {
	f.Message = fmt.Sprintf("host %s has the volume %s, which the database lacks", u.host, v.Name)
	f.Fields = []meta.FieldDifference{
		{Field: "spec.sizeMiB", Observed: fmt.Sprint(v.Spec.SizeMiB)},
		{Field: "spec.storagePool", Observed: v.Spec.StoragePool},
	}
	if len(v.Labels) > 0 {
		f.Fields = append(f.Fields, meta.FieldDifference{Field: "metadata.labels", Observed: labels.Set(v.Labels).String()})
	}
	f.Enforce = u.deletion()
	if meta.Protected(v.Annotations) && u.unusable() == "" {
		f.Enforce = meta.Outcome{Refusal: "the volume is protected; adopt it, remove its annotation " + meta.AnnotationProtected + " and delete it"}
	}
	if exists, err := poolExists(r, v.Spec.StoragePool); !exists {
		f.Accept.Refusal = fmt.Sprintf("storage pool %s does not exist; create it first", v.Spec.StoragePool)
		return err
	}
	for _, name := range append([]string{v.Name}, atlas.FallbackNames(u.id)...) {
		if len(new(resource.Info).CheckName(name)) > 0 {
			continue
		}
		other, err := atlas.Lookup(r, atlas.Volumes, name)
		if other == nil {
			v.Name = name
			f.Accept.Description = fmt.Sprintf("adopt the volume as %s, with its data", name)
			return err
		}
		// A VM knows its volume by name, and a record without data should give way.
		if u.seen.VirtualMachineID != "" || other.Status.ID == "" || other.Status.State == atlasv1.VolumeLost {
			break
		}
	}
	f.Accept.Refusal = fmt.Sprintf(`another volume has the name %[1]s; see "freehold describe volume %[1]s", and delete it if it is not needed`, v.Name)
	return nil
}

// deletion returns the outcome of deleting the copy. It ignores a VM that holds the copy.
// Otherwise, resolving the VM's difference would change this finding, and discard its resolution.
func (u *unknownVolume) deletion() meta.Outcome {
	if pool := u.seen.StoragePool; pool != "" {
		kept := atlas.KeptInCeph(pool, metalv1.VolumeNamespace(u.id))
		return meta.Outcome{
			Description:  fmt.Sprintf("make host %s forget the volume, without erasing it", u.host),
			Consequences: []meta.Consequence{{Effect: meta.EffectDelete, Kind: kind, Parent: u.host, Name: u.id, Message: kept}},
		}
	}
	return meta.Outcome{
		Description:  "delete the volume from host " + u.host,
		Consequences: []meta.Consequence{{Effect: meta.EffectDelete, Kind: kind, Parent: u.host, Name: u.id, Message: "its data is erased"}},
	}
}
