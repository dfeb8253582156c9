package atlas

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// The lengths of the parts of an ID, which has at most 64 characters.
const idNameLength, idUIDLength = 51, 12

func idPrefix(name string) string { return name[:min(len(name), idNameLength)] }

// MetalID returns the ID of a VM or migration on hosts. Objects that had the same name at different
// times have different IDs.
func MetalID(m *store.Metadata) string {
	if id := m.Annotations[atlasv1.AnnotationID]; id != "" {
		return id
	}
	uid := strings.ReplaceAll(m.UID, "-", "")
	return idPrefix(m.Name) + "-" + uid[max(0, len(uid)-idUIDLength):]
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
	if prefix := prefixOf(id); prefix != "" {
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

// prefixOf returns the part of id that comes from a name, or "" if [MetalID] cannot have derived id.
func prefixOf(id string) string {
	end := strings.LastIndex(id, "-")
	if end <= 0 || len(id)-end-1 != idUIDLength {
		return ""
	}
	return id[:end]
}

func unknownNamesOf(o *store.Object) (names []string) {
	var status struct{ UnknownVMs []atlasv1.UnknownVM }
	_ = json.Unmarshal(o.Status, &status) // a malformed object fails when it is read
	for _, vm := range status.UnknownVMs {
		if prefix := prefixOf(vm.ID); prefix != "" {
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
		if prefixOf(vm.ID) != idPrefix(name) {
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
