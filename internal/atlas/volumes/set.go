package volumes

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// Admit checks the volumes that a change adds to the spec of vm. old is nil for a new VM.
func Admit(r store.Reader, old, vm *atlas.VM) (errs field.ErrorList, _ error) {
	for i, a := range vm.Spec.Volumes[:min(len(vm.Spec.Volumes), metalv1.MaxVolumes)] {
		if a.Name == "" || (old != nil && atlas.Attachment(&old.Spec, a.Name) != nil) {
			continue
		}
		path := specPath.Child("volumes").Index(i).Child("name")
		v, lookupErr := atlas.Lookup(r, atlas.Volumes, a.Name)
		users, usersErr := atlas.VolumeUsers(r, a.Name)
		users = slices.DeleteFunc(users, func(other *atlas.VM) bool { return other.Name == vm.Name || other.Deleting() })
		switch err := cmp.Or(lookupErr, usersErr); {
		case err != nil:
			return nil, fmt.Errorf("check volume %s: %w", a.Name, err)
		case v == nil:
			errs = append(errs, field.NotFound(path, resource.Truncate(a.Name)))
		case v.Deleting():
			errs = append(errs, field.Invalid(path, a.Name, "is being deleted"))
		case atlas.AwaitsRestore(&v.Metadata):
			errs = append(errs, field.Invalid(path, a.Name, "is empty, because its restore has not completed; restore it again, or delete it"))
		case len(users) > 0:
			errs = append(errs, field.Invalid(path, a.Name, fmt.Sprintf("is in use by virtual machine %q; detach it first", users[0].Name)))
		}
	}
	return errs, nil
}

// MarkChanged clears the readiness of the volumes that a change of a VM attaches or detaches. old is nil for a new VM.
func MarkChanged(tx store.Tx, old, vm *atlas.VM) error {
	wanted := func(vm *atlas.VM) []string {
		if vm == nil || vm.Deleting() {
			return nil
		}
		return atlas.VolumeNames(&vm.Spec)
	}
	before, after := wanted(old), wanted(vm)
	found, err := atlas.LookupVolumes(tx, atlas.Union(before, after))
	if err != nil {
		return err
	}
	for name, v := range found {
		switch {
		case !slices.Contains(before, name):
			clearReady(v, reasonAttaching, "waiting for VM "+vm.Name+" to attach the volume")
		case !slices.Contains(after, name):
			presumeAttached(&v.Status, old)
			clearReady(v, reasonDetaching, "waiting for VM "+vm.Name+" to release the volume")
		default:
			continue
		}
		if err := atlas.Volumes.Update(tx, v); err != nil {
			return fmt.Errorf("update volume %s: %w", name, err)
		}
	}
	return nil
}

// presumeAttached makes vm, which may be nil, the holder of a volume that it has been offered, until the host says
// otherwise. If the host is lost first, the volume is not taken from a guest that may have it open.
func presumeAttached(s *atlasv1.VolumeStatus, vm *atlas.VM) {
	offered := s.State == atlasv1.VolumeAttaching && s.VirtualMachine == ""
	if offered && vm != nil && vm.Status.Host == s.Host {
		s.VirtualMachine = vm.Name
	}
}

// Set has the volumes that a VM names or still holds.
type Set struct {
	vm *atlas.VM
	// names are those in the spec.
	names   []string
	volumes map[string]*atlas.Volume
}

// Of reads the volumes of vm.
func Of(r store.Reader, vm *atlas.VM) (*Set, error) {
	s := &Set{vm: vm, names: atlas.VolumeNames(&vm.Spec)}
	held, err := atlas.FindVolumes(r, atlas.ByVM, vm.Name)
	if err != nil {
		return nil, err
	}
	if s.volumes, err = atlas.LookupVolumes(r, s.names); err != nil {
		return nil, err
	}
	for _, v := range held {
		s.volumes[v.Name] = v
	}
	return s, nil
}

// Wait explains why a VM has to wait for a volume.
type Wait struct {
	Message string
	// Stalled is set if the wait does not end by itself.
	Stalled bool
	// Refused is set if the volume cannot be brought to the VM's host, but might be to another.
	Refused  bool
	Progress *atlasv1.Progress
}

func (s *Set) waitFor(name string) *Wait {
	v := s.volumes[name]
	if v == nil {
		return &Wait{Stalled: true, Message: fmt.Sprintf(
			`the database has no volume %s; adopt it if "freehold get differences" lists it, or else create it or remove it from spec.volumes`, name)}
	}
	w := &Wait{Message: "waiting for volume " + name, Progress: v.Status.Progress}
	ready, holder := atlas.ReadyCondition(v.Status.Readiness), v.Status.VirtualMachine
	switch {
	case ready.Reason == reasonDetaching && holder == s.vm.Name:
		w.Message += " to be detached" // the volume's own message quotes the VM's
	case ready.Message != "" && ready.Reason != reasonResizeBlocked:
		w.Message += ": " + ready.Message
		w.Stalled = atlas.IsTrue(v.Status.Readiness, meta.ConditionStalled) && v.Status.ObservedGeneration == v.Generation
		w.Refused = w.Stalled && (ready.Reason == reasonUnschedulable || ready.Reason == reasonMoveFailed)
	case holder != "" && holder != s.vm.Name:
		w.Message += ", which VM " + holder + " holds"
	}
	return w
}

// Unplaceable returns why it is too early to choose a host for the VM, or nil.
func (s *Set) Unplaceable() *Wait {
	for _, name := range s.names {
		if v := s.volumes[name]; v == nil || v.Status.State == atlasv1.VolumeLost || v.Status.State == atlasv1.VolumeUnknown || changesPool(v) {
			return s.waitFor(name)
		}
	}
	return nil
}

// Pools returns the sorted names of the volumes' storage pools.
func (s *Set) Pools() (names []string) {
	for _, v := range s.volumes {
		names = append(names, v.Spec.StoragePool)
	}
	return atlas.Union(names)
}

// Attachments returns what the VM's host can attach now, sorted by ID, and what that leaves out, or nil. It
// keeps each of current that the spec names, whatever the database says about the volume.
func (s *Set) Attachments(current []metalv1.VolumeAttachment) (list []metalv1.VolumeAttachment, missing *Wait) {
	for _, name := range s.names {
		i := slices.IndexFunc(current, func(a metalv1.VolumeAttachment) bool { return atlas.AttachmentOf(&s.vm.Spec, a).Name == name })
		switch v := s.volumes[name]; {
		case i >= 0 && current[i].Name != s.deviceName(name):
			missing = cmp.Or(missing, s.waitFor(name)) // it is detached first
		case i >= 0:
			list = append(list, current[i])
		case v != nil && s.attachable(v):
			list = append(list, metalv1.VolumeAttachment{ID: v.Status.ID, Name: s.deviceName(name)})
		case missing == nil || s.waitFor(name).Refused:
			missing = s.waitFor(name)
		}
	}
	slices.SortFunc(list, func(a, b metalv1.VolumeAttachment) int { return cmp.Compare(a.ID, b.ID) })
	return list, missing
}

func (s *Set) deviceName(volume string) string {
	if a := atlas.Attachment(&s.vm.Spec, volume); a != nil {
		return atlas.DeviceName(*a)
	}
	return volume
}

func (s *Set) attachable(v *atlas.Volume) bool {
	offered := v.Status.State == atlasv1.VolumeAttaching && v.Status.VirtualMachine == ""
	stillHeld := v.Status.VirtualMachine == s.vm.Name
	return v.Status.Host == s.vm.Status.Host && !v.Deleting() && (offered || stillHeld)
}

// Unattached returns nil if the VM, whose host has accepted current, can use exactly the volumes in its spec.
func (s *Set) Unattached(current []metalv1.VolumeAttachment) *Wait {
	for _, name := range atlas.Union(s.names, slices.Collect(maps.Keys(s.volumes))) {
		v := s.volumes[name]
		if v == nil {
			return s.waitFor(name)
		}
		accepted := slices.Contains(current, metalv1.VolumeAttachment{ID: v.Status.ID, Name: s.deviceName(name)})
		attached := v.Status.State == atlasv1.VolumeAttached && v.Status.VirtualMachine == s.vm.Name
		lacksData := atlas.AwaitsRestore(&v.Metadata) || atlas.ReadyCondition(v.Status.Readiness).Reason == reasonDamaged
		if !accepted || !attached || lacksData {
			return s.waitFor(name)
		}
	}
	return nil
}

// Unsettled returns why the VM's host would refuse to migrate it now, or nil. A volume that has yet to
// reach that host is no obstacle: it follows the VM.
func (s *Set) Unsettled() *Wait {
	for _, name := range atlas.Union(s.vm.Status.Volumes, slices.Collect(maps.Keys(s.volumes))) {
		v := s.volumes[name]
		if v == nil {
			return &Wait{Message: fmt.Sprintf("waiting for volume %s to be adopted or detached", name)}
		}
		if !s.attachable(v) {
			continue
		}
		reason := atlas.ReadyCondition(v.Status.Readiness).Reason
		attached := v.Status.State == atlasv1.VolumeAttached && slices.Contains(s.names, name)
		if !attached || v.Status.ObservedGeneration != v.Generation || reason == reasonGrowing || reason == reasonDamaged {
			return s.waitFor(name)
		}
	}
	return nil
}
