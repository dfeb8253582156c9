package vms

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// adoption is the plan to store an unknown VM.
type adoption struct {
	*unknownVM
	vm *atlas.VM
	// notes describe what else happens, and how vm differs from the original.
	notes []string
	// refusal, if set, is why the VM cannot be adopted now.
	refusal string
}

// planAdoption decides what u would become. It does not write.
func planAdoption(r store.Reader, u *unknownVM, mesh netip.Prefix) (*adoption, error) {
	a := &adoption{unknownVM: u}
	if u.manifest != nil {
		a.vm = u.manifest.toVM()
	} else {
		a.vm = derive(u.seen, mesh)
		deriveDevices(a.vm, &u.seen.Desired)
		a.notes = append(a.notes, "its spec is derived from its settings on the host, without an image or user data")
	}
	a.refusal = a.obstacle(mesh)
	if a.refusal != "" {
		return a, nil
	}
	if err := a.checkUID(r); err != nil || a.refusal != "" {
		return a, err
	}
	if err := a.checkPool(r); err != nil || a.refusal != "" {
		return a, err
	}
	if err := a.chooseName(r); err != nil || a.refusal != "" {
		return a, err
	}
	if err := a.fitNICs(r); err != nil || a.refusal != "" {
		return a, err
	}
	notes, err := addresses.Fit(r, a.vm, mesh)
	if unavailable, ok := errors.AsType[*addresses.UnavailableError](err); ok {
		a.refusal = unavailable.Error()
		return a, nil
	}
	a.notes = append(a.notes, notes...)
	if errs := slices.Concat(validateSpec(&a.vm.Spec), addresses.ValidateFirewall(a.vm, mesh)); len(errs) > 0 {
		a.refusal = fmt.Sprintf("its spec would be invalid: %s; change that through the host's API", errs.ToAggregate())
	}
	if !equalNetworks(u.seen.Desired.Network, addresses.NetworkSpec(a.vm, mesh)) {
		a.notes = append(a.notes, "its firewall is replaced with that of its spec, which isolates it from other networks")
	}
	if len(a.vm.Spec.Volumes) > 0 {
		a.notes = append(a.notes, "it keeps its volumes, which are adopted separately")
	}
	if a.vm.Spec.StreamNode {
		a.notes = append(a.notes, "its agent has to enroll again")
	}
	return a, err
}

// obstacle returns a reason to refuse the adoption that does not depend on the database, or "".
func (a *adoption) obstacle(mesh netip.Prefix) string {
	switch live := a.copies.live(); {
	case live != "" && live != a.host:
		return fmt.Sprintf("this copy is stale; adopt the one on host %s", live)
	case live == "" && len(a.copies) > 1:
		return a.removeStaleCopy()
	case live == "":
		return fmt.Sprintf("migration %s has locked the VM; join the migration's other host, or end the migration through this host's API", a.seen.Migration.ID)
	case a.manifest != nil && a.manifest.Mesh != mesh:
		return fmt.Sprintf("the VM is in another mesh than %s; start the server with --mesh-prefix %s", mesh, a.manifest.Mesh)
	case a.seen.Desired.Network.MeshIPv6.IsValid():
		return "the VM has an IPv6 mesh address, which the server does not support; remove it through the host's API"
	}
	return ""
}

// derive returns a VM that keeps the settings of one that has no manifest.
func derive(seen *metalv1.VM, mesh netip.Prefix) *atlas.VM {
	d, n := &seen.Desired, &seen.Desired.Network
	m := &manifest{Name: seen.ID, MeshIPv4: n.MeshIPv4, PublicIPv4: n.PublicIPv4, Spec: atlasv1.VirtualMachineSpec{
		Resources: atlas.SizeOf(d), DiskLimits: atlasv1.DiskLimits(d.DiskLimits), Power: atlasv1.PowerState(d.Power),
		Hostname: d.Hostname, SSHKeys: d.SSHKeys, Metadata: d.Metadata, StoragePool: d.StoragePool,
		Network: atlasv1.RoutedNetwork{AddressPool: atlasv1.NoAddressPool, Egress: string(n.Egress), PrivateMbps: n.PrivateMbps, PublicMbps: n.PublicMbps},

		ManagementAccess: n.ManagementAccess,
	}}
	for _, a := range d.Volumes {
		m.Spec.Volumes = append(m.Spec.Volumes, atlas.AttachmentOf(&m.Spec, a))
	}
	vm := m.toVM()
	if !n.Firewall.Enabled || equalNetworks(*n, addresses.NetworkSpec(vm, mesh)) {
		return vm
	}
	convert := func(rules []metalv1.FirewallRule) (converted []atlasv1.FirewallRule) {
		for _, rule := range rules {
			converted = append(converted, atlasv1.FirewallRule{Protocol: rule.Protocol, Ports: rule.Ports, Prefixes: rule.Prefixes})
		}
		return converted
	}
	vm.Spec.Network.Firewall = &atlasv1.Firewall{Ingress: convert(n.Firewall.Ingress), Egress: convert(n.Firewall.Egress)}
	return vm
}

// checkUID refuses a manifest that has the UID of a stored VM. The UID entitles a VM to its reserved
// address and its enrollment token, and a host can write any manifest.
func (a *adoption) checkUID(r store.Reader) error {
	if a.vm.UID == "" {
		return nil
	}
	others, err := atlas.FindVMs(r, atlas.ByUID, a.vm.UID)
	if err != nil {
		return fmt.Errorf("find the VM with the UID %s: %w", a.vm.UID, err)
	}
	if len(others) > 0 {
		a.refusal = fmt.Sprintf("its manifest has the UID of VM %s, so one of the two is restored, copied or forged; delete the one that you do not want", others[0].Name)
	}
	return nil
}

// checkPool gives the VM the storage pool that has its disk or is getting it, and refuses if the database lacks that.
// The manifest may name another, because it precedes a move and its cancellation.
func (a *adoption) checkPool(r store.Reader) error {
	shared := cmp.Or(copyTarget(a.seen), a.seen.Desired.StoragePool)
	a.vm.Spec.StoragePool = cmp.Or(shared, a.vm.Spec.StoragePool)
	switch pool, err := atlas.LookupPool(r, a.vm.Spec.StoragePool); {
	case err != nil:
		return err
	case pool.Missing:
		a.refusal = fmt.Sprintf("storage pool %s does not exist; create it first", pool.Name)
	case pool.Shared && shared == "":
		a.vm.Spec.StoragePool = ""
		a.notes = append(a.notes, "its boot disk stays on its host, and does not move to storage pool "+pool.Name)
	case pool.OnHosts() != shared:
		a.refusal = fmt.Sprintf("its disk is not in storage pool %s; create that pool again with its original driver", pool.Name)
	}
	return nil
}

// chooseName gives the VM its original name or, if a VM that exists has taken that, another.
func (a *adoption) chooseName(r store.Reader) error {
	id, original := a.seen.ID, a.vm.Name
	sum := sha256.Sum256([]byte(id))
	for _, name := range []string{original, id, fmt.Sprintf("adopted-%x", sum[:6])} {
		if len(new(resource.Info).CheckName(name)) > 0 {
			continue
		}
		switch other, err := atlas.Lookup(r, atlas.VMs, name); {
		case err != nil:
			return err
		case other == nil:
			a.vm.Name = name
			if atlas.MetalID(&a.vm.Metadata) != id {
				a.vm.Annotations = labels.Merge(a.vm.Annotations, labels.Set{atlasv1.AnnotationID: id})
			}
			if name != original {
				a.notes = append(a.notes, fmt.Sprintf("the name %s is not available", original))
			}
			return nil
		case other.Deleting() || other.Status.State == atlasv1.StateLost || other.Status.State == atlasv1.StateUnknown:
			a.refusal = fmt.Sprintf(`an earlier VM still has the name %[1]s; remove it first; see "freehold describe vm %[1]s"`, name)
			return nil
		}
	}
	a.refusal = fmt.Sprintf("another VM has the name %s; delete it first", original)
	return nil
}

func (a *adoption) outcome() meta.Outcome {
	if a.refusal != "" {
		return meta.Outcome{Refusal: a.refusal}
	}
	summary := fmt.Sprintf("adopt the VM as %s, without a restart", a.vm.Name)
	return meta.Outcome{
		Description:  strings.Join(append([]string{summary}, a.notes...), "; ") + describeDetached(&a.vm.Spec, &a.seen.Desired),
		Consequences: interruptions(a.vm.Name, &a.vm.Spec, a.seen.Desired.Power, a.vm.Spec.Restarts),
	}
}

// carryOut stores the VM in place of its entry in the status of host.
func (a *adoption) carryOut(tx store.Tx, host *atlas.Host) error {
	vm := a.vm
	if err := addresses.Claim(tx, vm, cmp.Or(a.manifest, &manifest{}).ReservedAddressLabels); err != nil {
		return err
	}
	addresses.Hold(vm, a.seen.Desired.Network.PublicIPv4)
	vm.Status.Host = host.Name
	vm.Status.AdoptedAt = time.Now().UTC()
	vm.Status.Restarts = vm.Spec.Restarts
	vm.Status.TargetStoragePool = copyTarget(a.seen)
	vm.Status.Manifest.Sequence = a.seen.ManifestSequence
	observe(vm, a.seen)
	inProgress(vm).apply(vm)
	if vm.Spec.StreamNode {
		// Package streamnodes takes a VM without this condition for one whose node is yet to be created.
		atlas.SetCondition(&vm.Status.Readiness, atlasv1.ConditionEnrolled, false, "Adopted", "")
	}
	if err := atlas.VMs.Create(tx, vm); err != nil {
		return err
	}
	host.Status.UnknownVMs = slices.DeleteFunc(host.Status.UnknownVMs, func(u atlasv1.UnknownVM) bool { return u.ID == a.seen.ID })
	if err := atlas.SaveHost(tx, host); err != nil {
		return err
	}
	return differences.Clear(tx, atlas.UnknownReference(host.Name, a.seen.ID))
}
