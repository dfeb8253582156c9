package vms

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// maxAnnotations limits the size of a finding.
const maxAnnotations = 64

const annotationsPath = "metadata.annotations"

func referenceTo(name string) meta.ObjectReference {
	return meta.ObjectReference{Kind: kind, Name: name}
}

// compare lists the fields in which vm differs from its host's newer manifest. User data cannot
// change, and is left out. So are restarts that the host has carried out since. Only annotations are
// abbreviated, because accepting must not change the VM in a way that the operator has not seen.
func compare(vm *atlas.VM, m *manifest) (fields []meta.FieldDifference) {
	raised := vm.Spec
	raised.Restarts = max(raised.Restarts, m.Spec.Restarts)
	stored, observed := flatten(vm.Labels, vm.Annotations, raised), flatten(m.Labels, m.Annotations, m.Spec)
	all := maps.Clone(stored)
	maps.Copy(all, observed)
	var annotations []meta.FieldDifference
	for _, name := range slices.Sorted(maps.Keys(all)) {
		key, isAnnotation := strings.CutPrefix(name, annotationsPath+".")
		switch {
		case stored[name] == observed[name]:
		case isAnnotation && key != meta.AnnotationProtected:
			annotations = append(annotations, meta.FieldDifference{
				Field: name, Stored: fmt.Sprintf("%.1000s", stored[name]), Observed: fmt.Sprintf("%.1000s", observed[name]),
			})
		default:
			fields = append(fields, meta.FieldDifference{Field: name, Stored: stored[name], Observed: observed[name]})
		}
	}
	if omitted := len(annotations) - maxAnnotations; omitted > 0 {
		annotations = append(annotations[:maxAnnotations], meta.FieldDifference{Field: annotationsPath, Observed: fmt.Sprintf("%d more differ", omitted)})
	}
	return slices.Concat(fields, compareAddresses(vm, m), compareDevices(vm, m), annotations)
}

// compareAddresses lists the addresses in which vm differs from m. Those of a VM that is being deleted
// do not matter.
func compareAddresses(vm *atlas.VM, m *manifest) (fields []meta.FieldDifference) {
	add := func(field string, stored, observed netip.Addr) {
		if stored != observed && !vm.Deleting() {
			fields = append(fields, meta.FieldDifference{Field: field, Stored: string(stored.AppendTo(nil)), Observed: string(observed.AppendTo(nil))})
		}
	}
	add("status.meshIPv4", vm.Status.MeshIPv4, m.MeshIPv4)
	add("status.publicIPv4", vm.Status.PublicIPv4, m.PublicIPv4)
	return fields
}

// fields lists all that the adoption takes on the host's word, except annotations and user data. Much
// of it ties the VM to other objects, such as a tenant, a network or a snapshot.
func (a *adoption) fields() (fields []meta.FieldDifference) {
	values := flatten(a.vm.Labels, nil, a.vm.Spec)
	if a.manifest != nil {
		for key, value := range a.manifest.ReservedAddressLabels {
			values["reservedAddress.metadata.labels."+key] = cmp.Or(value, `""`)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		fields = append(fields, meta.FieldDifference{Field: name, Observed: values[name]})
	}
	claimed := &manifest{MeshIPv4: a.vm.Status.MeshIPv4, PublicIPv4: a.vm.Status.PublicIPv4}
	return append(fields, compareAddresses(&atlas.VM{}, claimed)...)
}

// flatten maps the path of each field to its value, which is never empty. A list is one value.
func flatten(labels, annotations map[string]string, spec atlasv1.VirtualMachineSpec) map[string]string {
	spec.UserData, spec.UserDataBase64 = "", ""
	values := map[string]string{}
	var add func(path string, value []byte)
	add = func(path string, value []byte) {
		var (
			members map[string]json.RawMessage
			text    string
		)
		switch {
		case json.Unmarshal(value, &members) == nil && len(members) > 0:
			for name, member := range members {
				add(path+"."+name, member)
			}
		case json.Unmarshal(value, &text) == nil && text != "":
			values[path] = text
		default:
			values[path] = string(value)
		}
	}
	for path, part := range map[string]map[string]string{"metadata.labels": labels, annotationsPath: annotations} {
		for key, value := range part {
			data, _ := json.Marshal(value) // plain data, always encodable
			add(path+"."+key, data)
		}
	}
	data, _ := json.Marshal(spec)
	add("spec", data)
	return values
}

// interruptions returns what applying spec does to a guest whose host has the given power state and has
// carried out the given number of the spec's restarts.
func interruptions(name string, spec *atlasv1.VirtualMachineSpec, power metalv1.PowerState, restarts int64) []meta.Consequence {
	one := func(effect meta.Effect, message string) []meta.Consequence {
		return []meta.Consequence{{Effect: effect, Kind: kind, Name: name, Message: message}}
	}
	switch {
	case power == metalv1.PowerStopped:
		return nil
	case spec.Power == atlasv1.PowerStopped:
		return one(meta.EffectStop, "the guest is shut down")
	case spec.Power == atlasv1.PowerPaused && power == metalv1.PowerRunning:
		return one(meta.EffectStop, "the guest is paused")
	case spec.Power == atlasv1.PowerRunning && spec.Restarts > restarts:
		return one(meta.EffectReboot, "spec.restarts requests a restart")
	}
	return nil
}

// changedFinding describes a VM whose host may have a newer manifest, which is nil if it cannot be read.
// It returns nil if the VM does not differ.
func changedFinding(vm *atlas.VM, m *manifest, seen *metalv1.VM) *meta.Finding {
	d := &seen.Desired
	f := &meta.Finding{Object: referenceTo(vm.Name), Type: meta.DifferenceChanged}
	restarts := vm.Spec.Restarts
	if m == nil {
		f.Message = "the VM was changed by something whose manifest this server cannot read"
		f.Accept.Refusal = "the manifest on the host has an unknown format; upgrade the server, or enforce the database"
	} else {
		f.Fields = compare(vm, m)
		if len(f.Fields) == 0 {
			return nil
		}
		var names []string
		for _, field := range f.Fields {
			names = append(names, field.Field)
		}
		restarts = m.Spec.Restarts
		f.Message = "the VM's host has newer values than the database: " + atlas.Abbreviate(names, 4)
		if vm.Status.Manifest.Restored {
			f.Message = "the VM differs from the backup, which has a pending request that may have been withdrawn: " + atlas.Abbreviate(names, 4)
		}
		f.Accept = meta.Outcome{
			Description:  "store the spec, labels and annotations that the host has",
			Consequences: interruptions(vm.Name, &m.Spec, d.Power, restarts),
		}
		if len(compareAddresses(vm, m)) > 0 {
			f.Accept.Description += ", and its addresses"
			if name := m.Spec.Network.ReservedAddress; name != "" && vm.Status.PublicIPv4 != m.PublicIPv4 {
				f.Accept.Description += fmt.Sprintf("; reserved address %q changes to %s if it has another", name, m.PublicIPv4)
			}
		}
	}
	switch {
	case vm.Deleting() && m != nil && meta.Protected(m.Annotations):
		f.Enforce.Refusal = "the VM has been protected since; accept that, remove the annotation " + meta.AnnotationProtected + " and delete it again"
	case vm.Deleting():
		f.Enforce = meta.Outcome{Description: "delete the VM, as requested", Consequences: []meta.Consequence{deletionOf(vm.Name, d.DiskMiB)}}
	case vm.Spec.DiskMiB < d.DiskMiB:
		f.Enforce.Refusal = fmt.Sprintf("the disk has grown and cannot shrink; first set spec.diskMiB to %d", d.DiskMiB)
	default:
		f.Enforce = meta.Outcome{Description: "apply the spec in the database to the VM", Consequences: interruptions(vm.Name, &vm.Spec, d.Power, restarts)}
		f.Enforce.Description += describeDetached(&vm.Spec, d)
		if d.StoragePool != "" && d.StoragePool != vm.Spec.StoragePool {
			f.Enforce.Description += "; its boot disk stays in storage pool " + d.StoragePool
		}
		if computeOf(vm.Spec.Resources) != computeOf(atlas.SizeOf(d)) {
			f.Enforce.Description += "; CPU and memory change at its next start"
		}
		if m != nil && len(compareDevices(vm, m)) > 0 {
			f.Enforce.Description += "; devices change at its next start"
		}
	}
	if vm.Deleting() && m != nil {
		f.Accept.Description = "cancel the deletion, and " + f.Accept.Description
	}
	return f
}

// missingFinding describes a VM that no host has. If it belongs to another object, owned says so.
func missingFinding(vm *atlas.VM, owned string) meta.Finding {
	f := meta.Finding{
		Object: referenceTo(vm.Name), Type: meta.DifferenceMissing,
		Message: fmt.Sprintf("host %s no longer has the VM, and no other host reports it", vm.Status.Host),
		Enforce: meta.Outcome{Refusal: "its disk cannot be brought back; accept the loss, and restore a backup if there is one"},
	}
	switch {
	case owned != "":
		f.Accept.Refusal = owned
	case meta.Protected(vm.Annotations):
		f.Accept.Refusal = "the VM is protected; first remove its annotation " + meta.AnnotationProtected
	default:
		f.Accept = meta.Outcome{
			Description:  "delete the VM from the database",
			Consequences: []meta.Consequence{{Effect: meta.EffectDelete, Kind: kind, Name: vm.Name, Message: "its name and addresses become free"}},
		}
		copied := cmp.Or(vm.Status.TargetStoragePool, vm.Status.FormerStoragePool)
		if vm.Status.SharedDisk || copied != "" {
			kept := atlas.KeptInCeph(cmp.Or(copied, vm.Spec.StoragePool), metalv1.VMNamespace(vm.Status.ID))
			f.Accept.Description += "; " + kept + ", unless you delete the VM instead"
		}
	}
	return f
}

// unverifiedFinding describes a VM that is yet to be created or is being deleted, and that one of the
// silent hosts may have.
func unverifiedFinding(vm *atlas.VM, silent []string) meta.Finding {
	hosts := strings.Join(silent, ", ")
	f := meta.Finding{
		Object: referenceTo(vm.Name), Type: meta.DifferenceUnverified,
		Message: "the VM is yet to be created, but if the database was restored, it may exist on a host that has not reported: " + hosts,
		Accept:  meta.Outcome{Refusal: "nothing has been observed; repair " + hosts + ", or enforce the database"},
		Enforce: meta.Outcome{Description: "create the VM now; if it already exists, it then runs twice"},
	}
	if vm.Deleting() {
		f.Message = "the VM is being deleted, but if the database was restored, it may be on a host that has not reported: " + hosts
		f.Enforce.Description = "finish the deletion now, and free the VM's name and addresses"
	}
	f.Enforce.Consequences = []meta.Consequence{{
		Effect: meta.EffectAbandon, Kind: kind, Name: vm.Name, Message: "if a host that has not reported has the VM, that copy keeps running",
	}}
	for _, host := range silent {
		f.Fields = append(f.Fields, silentField(host))
	}
	return f
}

// silentField is the entry of a silent host in a finding.
func silentField(host string) meta.FieldDifference {
	return meta.FieldDifference{Field: "host " + host, Observed: "no report"}
}
