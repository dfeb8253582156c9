// Package vms defines the VirtualMachine kind, places VMs on hosts and keeps each host's copy in step
// with the spec.
package vms

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/atlas/restores"
	"freehold.dev/freehold/internal/atlas/snapshots"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

type change = resource.Change[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]

// redacted replaces user data that the caller may not read. An update that sends this placeholder back
// keeps the stored user data.
const redacted = "[redacted]"

const (
	defaultCPUMillicores = 1000
	defaultMemoryMiB     = 1024
	defaultDiskMiB       = 10 << 10
)

// Definition defines the VirtualMachine kind for a region with the given mesh prefix.
func Definition(mesh netip.Prefix) *resource.Definition[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus] {
	return &resource.Definition[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]{
		Info: &resource.Info{
			Kind: "VirtualMachine", Singular: "virtual-machine", Plural: "virtual-machines", ShortNames: []string{"vm", "vms"},
			Description:        "A virtual machine runs on a host that the server chooses.",
			Storage:            atlas.VMs.Kind,
			Manifests:          manifestRules,
			Verbs:              []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			RevealRole:         rest.Edit,
			Finalizers:         []string{atlasv1.Finalizer},
			Conditions:         []string{atlasv1.ConditionEnrolled, atlasv1.ConditionFailedOver},
			ManagedAnnotations: []string{atlasv1.AnnotationID, atlasv1.AnnotationSSHKeysFrom, atlasv1.AnnotationAwaitsRestore},
			IgnoredAnnotations: []string{atlasv1.AnnotationSSHKeysFrom},
			Health: summary.Rules{
				reasonHostUnreachable: meta.HealthFailing, reasonHostError: meta.HealthFailing, reasonUnschedulable: meta.HealthFailing,
				reasonAddressInUse: meta.HealthFailing, reasonPoolNotReady: meta.HealthFailing,
				atlasv1.ReasonFailingOver: meta.HealthWarning,
				reasonRestartRequired:     meta.HealthWarning,
				reasonSSHKeysPending:      meta.HealthWarning,
			},
			Columns: []meta.Column{
				{Name: "STATE", JSONPath: "{.status.state}", Default: string(atlasv1.StatePending)},
				{Name: "READY", JSONPath: `{.status.conditions[?(@.type=="Ready")].status}`, Default: "False"},
				{Name: "HOST", JSONPath: "{.status.host}"},
				{Name: "ADDRESS", JSONPath: "{.status.publicIPv4} {.status.nics[*].addresses[0]}"},
				{Name: "CPU", JSONPath: "{.spec.cpuMillicores}", Format: meta.FormatMillicores},
				{Name: "MEMORY", JSONPath: "{.spec.memoryMiB}", Format: meta.FormatMebibytes},
				{Name: "DISK", JSONPath: "{.spec.diskMiB}", Format: meta.FormatMebibytes},
				{Name: "POOL", JSONPath: "{.spec.storagePool}", Default: atlasv1.DefaultStoragePool, Wide: true},
				{Name: "MIGRATION", JSONPath: "{.status.migration}", Wide: true},
				{Name: "IMAGE", JSONPath: "{.spec.image}{.spec.snapshot}{.spec.backup}", Wide: true},
				{Name: "NETWORK", JSONPath: "{.spec.network.name}", Wide: true},
				{Name: "MESH-ADDRESS", JSONPath: "{.status.meshIPv4}", Wide: true},
				{Name: "MESSAGE", JSONPath: `{.status.conditions[?(@.type=="Ready")].message}`, Wide: true},
			},
		},
		Summarize: summarize,
		Default:   setDefaults,
		Validate:  func(c *change) (field.ErrorList, error) { return validate(c, mesh) },
		BeforeDelete: func(_ context.Context, c *change) error {
			if err := cmp.Or(snapshots.CheckNotCopied(c.Tx, c.Old), restores.CheckBackupsStored(c.Tx, c.Old)); err != nil {
				return err
			}
			// Clear Stalled now. Deletion does not change the generation, so a client that waits for it
			// could not tell that the condition is out of date.
			vm := *c.Old
			vm.Status = cloneStatus(vm.Status)
			atlas.RemoveCondition(&vm.Status.Readiness, meta.ConditionStalled)
			return atlas.VMs.Update(c.Tx, &vm)
		},
		AfterWrite: func(_ context.Context, c *change) error {
			if err := volumes.MarkChanged(c.Tx, c.Old, c.New); err != nil {
				return err
			}
			if c.Old == nil && isClone(&c.New.Spec) {
				return restores.StartClone(c.Tx, c.New)
			}
			if c.Old == nil {
				return images.Ensure(c.Tx, c.New.Spec.Image)
			}
			if kept := keptUntilRestart(c.Old, c.New); kept != "" {
				c.Warnings = append(c.Warnings, fmt.Sprintf("the guest keeps its %s until it restarts: freehold restart vm %s", kept, c.New.Name))
			}
			if !c.Removed {
				return nil
			}
			return releaseRemoved(c.Tx, c.Old)
		},
		Consequences: consequences,
		Cascade:      cascade,
		FromManifest: keepCopies,
		Export:       export,
		Redact:       redact,
		Derive: func(vm *atlasv1.VirtualMachine) {
			// A machine's configuration contains its tenant's secrets, which no role may read.
			if vm.Metadata.Labels[cloudv1.LabelTenant] != "" {
				redact(&vm.Spec)
			}
		},
	}
}

// keptUntilRestart names what an update cannot change in a guest that it neither stops nor restarts, or returns "".
func keptUntilRestart(old, vm *atlas.VM) string {
	spec := &vm.Spec
	booted := old.Status.State == atlasv1.StateRunning || old.Status.State == atlasv1.StatePaused
	staysUp := spec.Power != atlasv1.PowerStopped && spec.Restarts == old.Spec.Restarts
	resized := spec.CPUMillicores != old.Spec.CPUMillicores || spec.MemoryMiB != old.Spec.MemoryMiB
	switch {
	case !booted || !staysUp:
		return ""
	case changesDevices(old, vm):
		return "hardware"
	case resized:
		return "CPUs and memory"
	}
	return ""
}

var manifestRules = meta.ManifestRules{
	Exported: true, Order: -2, OwnerLabel: atlasv1.LabelOwner,
	LocalFields:     []string{"restarts"},
	SensitiveFields: []string{"userData", "userDataBase64"},
	FileFields:      []string{"userData"},
	References:      map[string]string{"image": "Image", "cdroms.image": "Image"},
	Resets: map[string]any{
		"cpuMillicores": defaultCPUMillicores, "memoryMiB": defaultMemoryMiB, "power": atlasv1.PowerRunning, "network.egress": egressUplink,
		"volumes": []any{}, "cdroms": []any{}, "nics": []any{},
	},
}

func export(_ store.Reader, vm *atlas.VM, e *resource.Export) error {
	if vm.Spec.Snapshot != "" {
		e.Lacks("the snapshot in spec.snapshot")
	}
	if vm.Spec.Backup != "" {
		e.Lacks("the backup in spec.backup")
	}
	if vm.Spec.Image == "" && !isClone(&vm.Spec) && firstDisc(&vm.Spec) == "" {
		e.Lacks("the image or installer that it was created from")
	}
	if len(vm.Spec.SSHKeys) == 0 {
		e.Spec["sshKeys"] = []string{} // otherwise, it would get the saved keys of whoever applies it
	}
	e.NoteCredential("spec.metadata", fmt.Sprint(vm.Spec.Metadata))
	e.Notes = append(e.Notes, "the disk is left out; another server would create a new one")
	return nil
}

func redact(s *atlasv1.VirtualMachineSpec) {
	for _, data := range []*string{&s.UserData, &s.UserDataBase64} {
		if *data != "" {
			*data = redacted
		}
	}
}

// setDefaults completes the spec. An update takes omitted values from the stored spec, so that
// applying the same manifest again changes nothing.
func setDefaults(_ context.Context, c *change) error {
	s := &c.New.Spec
	base, err := baseSpec(c)
	if err != nil {
		return err
	}
	if c.Old != nil {
		keepDeviceNames(s, &base)
		if s.Network.AddressPool == "" && s.Network.ReservedAddress == "" && base.Network.ReservedAddress != "" {
			s.Network.ReservedAddress = base.Network.ReservedAddress
			c.Warnings = append(c.Warnings, "the VM keeps reserved address "+s.Network.ReservedAddress+"; to detach it, set spec.network.addressPool to none")
		}
		if s.UserData == redacted {
			s.UserData = base.UserData
		}
		if s.UserDataBase64 == redacted {
			s.UserDataBase64 = base.UserDataBase64
		}
	}
	if s.Network.ReservedAddress == base.Network.ReservedAddress {
		s.Network.AddressPool = cmp.Or(s.Network.AddressPool, base.Network.AddressPool)
	}
	s.CPUMillicores = cmp.Or(s.CPUMillicores, base.CPUMillicores, defaultCPUMillicores)
	s.MemoryMiB = cmp.Or(s.MemoryMiB, base.MemoryMiB, defaultMemoryMiB)
	s.DiskMiB = cmp.Or(s.DiskMiB, base.DiskMiB, defaultDiskMiB)
	s.StoragePool = cmp.Or(s.StoragePool, base.StoragePool)
	s.Power = cmp.Or(s.Power, base.Power, atlasv1.PowerRunning)
	s.Restarts = cmp.Or(s.Restarts, base.Restarts)
	s.Hostname = cmp.Or(s.Hostname, base.Hostname, c.New.Name)
	s.Network.Name = cmp.Or(s.Network.Name, base.Network.Name, defaultNetworkName(s))
	s.Network.Egress = cmp.Or(s.Network.Egress, base.Network.Egress, egressUplink)
	// These fields do not keep their stored values when omitted. They are removed or, for a clone,
	// reset to the values of its source.
	inherited := c.New.Status.InheritedNetwork
	s.Network.Firewall = cmp.Or(s.Network.Firewall, inherited.Firewall)
	s.Network.PrivateMbps = cmp.Or(s.Network.PrivateMbps, inherited.PrivateMbps)
	s.Network.PublicMbps = cmp.Or(s.Network.PublicMbps, inherited.PublicMbps)

	// Hosts trim keys, and the controller compares their lists with this one.
	s.SSHKeys = trimKeys(s.SSHKeys)
	updateHardware(c)
	return nil
}

// baseSpec returns the spec from which a change takes the values that it omits.
func baseSpec(c *change) (base atlasv1.VirtualMachineSpec, _ error) {
	switch s := &c.New.Spec; {
	case c.Old != nil:
		return c.Old.Spec, nil
	case s.Image == "":
		return inherit(c)
	}
	image, err := resolve(c.Tx, c.New.Spec.Image)
	base.Resources = image.Content.Resources
	base.DiskMiB = max(defaultDiskMiB, image.Content.DiskMiB)
	return base, err
}

// releaseRemoved frees what a VM still held when its finalizer was removed by force.
func releaseRemoved(tx store.Tx, vm *atlas.VM) error {
	if err := addresses.Release(tx, vm); err != nil {
		return err
	}
	for _, r := range vm.Status.Reservations {
		if err := atlas.RefreshHost(tx, r.Host); err != nil {
			return err
		}
	}
	return differences.Clear(tx, referenceTo(vm.Name))
}

func summarize(vm *atlasv1.VirtualMachine, s *meta.Summary) {
	s.Host = vm.Status.Host
	if vm.Status.Failover != nil {
		s.FailedOverAt = vm.Status.Failover.At
	}
	atlas.SummarizeProgress(vm.Status.Progress, s)
	if vm.Spec.StreamNode {
		s.Node = s.Name
	}
	if vm.Status.PublicIPv4.IsValid() {
		s.Address = vm.Status.PublicIPv4.String()
	}
	for _, nic := range vm.Status.NICs {
		if s.Address == "" && len(nic.Addresses) > 0 {
			s.Address = nic.Addresses[0].String()
		}
	}
	if s.Health == meta.HealthHealthy {
		s.Reason = string(vm.Status.State)
		if vm.Status.State != atlasv1.StateRunning {
			s.Health = meta.HealthIdle
		}
	}
	if vm.Status.Restore != "" {
		summary.Raise(s, meta.HealthProgressing, meta.Condition{Reason: reasonRestoring, LastTransitionTime: s.UpdatedAt})
	}
	if vm.Status.Migration != "" {
		summary.Raise(s, meta.HealthProgressing, meta.Condition{Reason: "Migrating", LastTransitionTime: s.UpdatedAt})
	}
}
