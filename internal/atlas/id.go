package atlas

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// The lengths of the parts of an ID, which has at most 64 characters.
const (
	IDNameLength = 51
	idUIDLength  = 12
)

func idPrefix(name string) string { return name[:min(len(name), IDNameLength)] }

// MetalID returns the ID of a VM or migration on hosts. Objects that had the same name at different
// times have different IDs.
func MetalID(m *store.Metadata) string {
	if id := m.Annotations[atlasv1.AnnotationID]; id != "" {
		return id
	}
	return idPrefix(m.Name) + "-" + idSuffix(m.UID)
}

func idSuffix(uid string) string {
	digits := strings.ReplaceAll(uid, "-", "")
	return digits[max(0, len(digits)-idUIDLength):]
}

// halfSuffix returns the first half of what a UID contributes to an ID.
func halfSuffix(uid string) string { return fmt.Sprintf("%.*s", idUIDLength/2, idSuffix(uid)) }

// RecreatedID returns the ID of the deleted VM that r brings back. It is new, so that the VM is never mistaken
// for the copy on a lost host that returns. It keeps half of the original's suffix, for [FindUnknownTwin].
func RecreatedID(r *Restore) string {
	return idPrefix(r.Spec.VirtualMachine) + "-" + halfSuffix(r.Status.VirtualMachineUID) + halfSuffix(r.UID)
}

// FindUnknownTwin returns the name of an unknown VM whose ID derives from the given UID, or "".
func FindUnknownTwin(r store.Reader, uid string) (string, error) {
	hosts, _, hostsErr := Hosts.List(r, store.Query{})
	evidence, _, evidenceErr := HostEvidence.List(r, store.Query{})
	if err := cmp.Or(hostsErr, evidenceErr); err != nil {
		return "", fmt.Errorf("list unknown VMs: %w", err)
	}
	var unknown []atlasv1.UnknownVM
	for _, h := range hosts {
		unknown = append(unknown, h.Status.UnknownVMs...)
	}
	for _, e := range evidence {
		unknown = append(unknown, e.Status.VMs...)
	}
	for _, vm := range unknown {
		if name := NameInID(vm.ID); strings.HasPrefix(vm.ID, name+"-"+halfSuffix(uid)) {
			return name, nil
		}
	}
	return "", nil
}

func uidOf(o *store.Object) []string { return []string{o.UID} }

func idOf(o *store.Object) []string {
	if id := o.Annotations[atlasv1.AnnotationID]; id != "" {
		return []string{id}
	}
	return nil
}

// LookupByMetalID returns the VM with the given [MetalID], or nil if there is none.
func LookupByMetalID(r store.Reader, id string) (*VM, error) {
	queries := []store.Query{{Index: byID, Value: id}}
	if prefix := NameInID(id); prefix != "" {
		queries = append(queries, store.Query{Prefix: prefix}) // the name may be truncated
	}
	for _, q := range queries {
		vms, _, err := VMs.List(r, q)
		if err != nil {
			return nil, fmt.Errorf("find the VM with the ID %s: %w", id, err)
		}
		if i := slices.IndexFunc(vms, func(vm *VM) bool { return MetalID(&vm.Metadata) == id }); i >= 0 {
			return vms[i], nil
		}
	}
	return nil, nil
}

// NameInID returns the part of id that comes from a name, or "" if [MetalID] cannot have derived id.
func NameInID(id string) string {
	name, uid, _ := strings.CutLast(id, "-")
	if len(uid) != idUIDLength {
		return ""
	}
	return name
}

func unknownNamesOf(o *store.Object) (names []string) {
	var status struct{ UnknownVMs []atlasv1.UnknownVM }
	_ = json.Unmarshal(o.Status, &status) // a malformed object fails when it is read
	for _, vm := range status.UnknownVMs {
		if prefix := NameInID(vm.ID); prefix != "" {
			names = append(names, prefix)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// UnknownReference returns the reference by which the difference of an unknown VM is known.
func UnknownReference(host, id string) meta.ObjectReference {
	return meta.ObjectReference{Kind: "VirtualMachine", Parent: host, Name: id}
}

// FindUnknown returns the host of an unknown VM that was created under name, or "" if there is none.
// difference is the one to resolve next: that of the VM, or that of a host that is unknown itself.
func FindUnknown(r store.Reader, name string) (host string, difference meta.ObjectReference, _ error) {
	hosts, _, err := Hosts.List(r, store.Query{Index: byUnknownName, Value: idPrefix(name)})
	if err != nil {
		return "", difference, fmt.Errorf("find unknown VMs named %s: %w", name, err)
	}
	for _, h := range hosts {
		if id, err := unknownID(r, h.Status.UnknownVMs, name); err != nil || id != "" {
			return h.Name, UnknownReference(h.Name, id), err
		}
	}
	evidence, _, err := HostEvidence.List(r, store.Query{})
	if err != nil {
		return "", difference, fmt.Errorf("list the evidence of unknown hosts: %w", err)
	}
	for _, e := range evidence {
		if id, err := unknownID(r, e.Status.VMs, name); err != nil || id != "" {
			return e.Name, HostReference(e.Name), err
		}
	}
	return "", difference, nil
}

// unknownID returns the ID of one of vms that was created under name and is not stored, or "".
func unknownID(r store.Reader, vms []atlasv1.UnknownVM, name string) (string, error) {
	for _, vm := range vms {
		if NameInID(vm.ID) != idPrefix(name) {
			continue
		}
		switch known, err := LookupByMetalID(r, vm.ID); {
		case err != nil:
			return "", err
		case known == nil:
			return vm.ID, nil
		}
	}
	return "", nil
}

// GenerateName returns an unused name, for an object of a VM, that fits into an ID. It contains the time, so
// that a restored database does not repeat it.
func GenerateName(r store.Reader, kind store.Kind, vm string, at time.Time) (string, error) {
	const maxPrefix = 31 // leaves room for the time and a counter
	if len(validation.IsDNS1123Label(vm)) > 0 {
		vm = "vm" // the validation of the spec reports it
	}
	base := vm[:min(len(vm), maxPrefix)] + at.UTC().Format("-20060102-150405")
	name := base
	for n := 2; ; n++ {
		_, err := r.Get(kind.Name, name)
		if errors.Is(err, store.ErrNotFound) {
			return name, nil
		}
		if err != nil {
			return "", fmt.Errorf("check the name %s: %w", name, err)
		}
		name = fmt.Sprintf("%s-%d", base, n)
	}
}

// FallbackNames returns the names for a volume or snapshot that is found on a host, if its own is not available.
func FallbackNames(id string) []string {
	return []string{id, fmt.Sprintf("adopted-%x", id[max(0, len(id)-idUIDLength):])}
}
