// Package atlas holds what the controllers of a region share: the stored kinds and the accounting of
// host capacity.
//
// Its subpackages each define some kinds, with their routes and controllers.
package atlas

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

type (
	// Host is a stored host.
	Host = store.Resource[atlasv1.HostSpec, atlasv1.HostStatus]
	// VM is a stored virtual machine.
	VM = store.Resource[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]
	// Image is a stored image.
	Image = store.Resource[atlasv1.ImageSpec, atlasv1.ImageStatus]
	// Snapshot is a stored VM snapshot.
	Snapshot = store.Resource[atlasv1.VMSnapshotSpec, atlasv1.VMSnapshotStatus]
	// AddressPool is a stored address pool.
	AddressPool = store.Resource[atlasv1.AddressPoolSpec, atlasv1.AddressPoolStatus]
	// ReservedAddress is a stored reserved address.
	ReservedAddress = store.Resource[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus]
	// Migration is a stored migration.
	Migration = store.Resource[atlasv1.MigrationSpec, atlasv1.MigrationStatus]
)

// Indexes of [VMs].
const (
	// ByHost indexes a VM under each host on which it holds a reservation, or under [Unplaced].
	ByHost = "host"
	// BySpec indexes a VM under the [Reference] of each object that its spec names, and of a storage pool that
	// has a copy of its boot disk.
	BySpec = "spec"
	// ByUID indexes a VM under its UID.
	ByUID = "uid"
	// ByReleasing indexes a VM under each address in status.releasingIPv4, and under the [Reference] of each
	// network in status.releasingNICs.
	ByReleasing = "releasing"
	// byVolume indexes a VM under each name in status.volumes.
	byVolume = "volume"
	// byMAC indexes a VM under each MAC address in status.nics and status.releasingNICs.
	byMAC = "mac"
	// byID indexes a VM under its [atlasv1.AnnotationID].
	byID = "id"
)

// ByVM indexes [Snapshots], [Migrations], [Volumes] and [ReservedAddresses] by the name of their VM.
const ByVM = "vm"

// ByAddress indexes [Hosts] by the addresses that must not be given to a VM: the host's own, its
// server's, those of its unknown VMs, and the prefixes of the networks that those VMs are in.
const ByAddress = "address"

// byUnknownName indexes [Hosts] by the names from which the IDs of their unknown VMs derive.
const byUnknownName = "unknown-name"

// NetworkBits is the prefix length of each network within the mesh.
const NetworkBits = 20

// NetworkOf returns the prefix of the network that contains the given mesh address.
func NetworkOf(address netip.Addr) netip.Prefix {
	return netip.PrefixFrom(address, NetworkBits).Masked()
}

// ByBlob indexes [Images], unfinished [Restores] and [VMs] by the digests of their files.
const ByBlob = "blob"

// Unplaced is the value of [ByHost] for a VM without a reservation. No host can have this name.
const Unplaced = "-"

// Reference returns a value of [BySpec]. field is the JSON name of the spec's field: image,
// group, network, addressPool, reservedAddress, storagePool, volumes, cdroms or nics.
func Reference(field, name string) string { return field + "/" + name }

// The stored kinds.
var (
	Hosts = store.Type[atlasv1.HostSpec, atlasv1.HostStatus]{
		Kind: store.Kind{Name: "host", Indexes: indexes{ByAddress: addressesOf, byUnknownName: unknownNamesOf}},
	}
	Images            = store.Type[atlasv1.ImageSpec, atlasv1.ImageStatus]{Kind: store.Kind{Name: "image", Indexes: indexes{ByBlob: BlobsOf}}}
	AddressPools      = store.Type[atlasv1.AddressPoolSpec, atlasv1.AddressPoolStatus]{Kind: store.Kind{Name: "addresspool"}}
	ReservedAddresses = store.Type[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus]{
		Kind: store.Kind{Name: "reservedaddress", Indexes: indexes{ByVM: holderOf}},
	}
	Snapshots = store.Type[atlasv1.VMSnapshotSpec, atlasv1.VMSnapshotStatus]{
		Kind: store.Kind{Name: "vmsnapshot", Version: 2, Upgrades: upgrades{1: refuseUploadedSnapshot}, Indexes: indexes{ByVM: vmOf}},
	}
	Migrations = store.Type[atlasv1.MigrationSpec, atlasv1.MigrationStatus]{Kind: store.Kind{Name: "migration", Indexes: indexes{ByVM: vmOf}}}
	// VMs must be written with [SaveVM] if their reservations may have changed.
	VMs = store.Type[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]{
		Kind: store.Kind{
			Name: "virtualmachine", Version: 2, Upgrades: upgrades{1: refuseSnapshotSchedule},
			Indexes: indexes{ByHost: hostsOf, BySpec: referencesOf, ByUID: uidOf, byID: idOf, ByReleasing: releasingOf, byVolume: volumesOf, byMAC: macsOf, ByBlob: BlobsOf},
		},
	}
)

type indexes = map[string]func(*store.Object) []string

func vmOf(o *store.Object) []string {
	var spec struct{ VirtualMachine string }
	_ = json.Unmarshal(o.Spec, &spec) // a malformed object fails when it is read
	return []string{spec.VirtualMachine}
}

func holderOf(o *store.Object) []string {
	var status struct{ VirtualMachine string }
	_ = json.Unmarshal(o.Status, &status)
	if status.VirtualMachine == "" {
		return nil
	}
	return []string{status.VirtualMachine}
}

func addressesOf(o *store.Object) []string {
	var status struct {
		Registration         struct{ Address, ServerURL string }
		UnknownVMs           []atlasv1.UnknownVM
		UnknownLoadBalancers []atlasv1.UnknownLoadBalancer
	}
	_ = json.Unmarshal(o.Status, &status)
	values := []string{status.Registration.Address}
	if server, err := url.Parse(status.Registration.ServerURL); err == nil && server.Hostname() != "" {
		values = append(values, server.Hostname())
	}
	for _, lb := range status.UnknownLoadBalancers {
		values = append(values, withNetworks(lb.Addresses)...)
	}
	return append(values, vmAddresses(status.UnknownVMs)...)
}

// vmAddresses returns the addresses of vms, and the prefixes of their networks.
func vmAddresses(vms []atlasv1.UnknownVM) (values []string) {
	for _, vm := range vms {
		values = append(values, withNetworks(vm.Addresses)...)
	}
	return values
}

func withNetworks(addresses []netip.Addr) (values []string) {
	for _, a := range addresses {
		values = append(values, a.String(), NetworkOf(a).String())
	}
	return values
}

// BlobsOf returns the digests of the files of an image, a restore or a VM.
func BlobsOf(o *store.Object) (digests []string) {
	var status struct{ Content atlasv1.Content }
	_ = json.Unmarshal(o.Status, &status)
	for _, f := range status.Content.Files {
		digests = append(digests, f.SHA256)
	}
	return Union(digests)
}

func hostsOf(o *store.Object) (hosts []string) {
	var status struct{ Reservations []atlasv1.Reservation }
	_ = json.Unmarshal(o.Status, &status)
	for _, r := range status.Reservations {
		hosts = append(hosts, r.Host)
	}
	if len(hosts) == 0 {
		return []string{Unplaced}
	}
	return hosts
}

func releasingOf(o *store.Object) []string {
	var status struct {
		ReleasingIPv4 []string
		ReleasingNICs []struct{ Network string }
	}
	_ = json.Unmarshal(o.Status, &status)
	values := status.ReleasingIPv4
	for _, nic := range status.ReleasingNICs {
		values = append(values, Reference("nics", nic.Network))
	}
	return Union(values)
}

func referencesOf(o *store.Object) (references []string) {
	var spec atlasv1.VirtualMachineSpec
	_ = json.Unmarshal(o.Spec, &spec)
	for field, name := range map[string]string{
		"image": spec.Image, "group": spec.Placement.Group, "network": spec.Network.Name,
		"addressPool": spec.Network.AddressPool, "reservedAddress": spec.Network.ReservedAddress, "storagePool": spec.StoragePool,
	} {
		if name != "" {
			references = append(references, Reference(field, name))
		}
	}
	var status struct{ TargetStoragePool, FormerStoragePool string }
	_ = json.Unmarshal(o.Status, &status)
	if pool := cmp.Or(status.TargetStoragePool, status.FormerStoragePool); pool != "" {
		references = append(references, Reference("storagePool", pool))
	}
	for _, v := range spec.Volumes {
		references = append(references, Reference("volumes", v.Name))
	}
	for _, drive := range spec.CDROMs {
		if drive.Image != "" {
			references = append(references, Reference("cdroms", drive.Image))
		}
	}
	for _, nic := range spec.NICs {
		references = append(references, Reference("nics", nic.Network))
	}
	return Union(references)
}

// Lookup returns the named object, or nil if it does not exist.
func Lookup[S, T any](r store.Reader, kind store.Type[S, T], name string) (*store.Resource[S, T], error) {
	obj, err := kind.Get(r, name)
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	return obj, err
}

// Load is like [Lookup], but opens its own transaction.
func Load[S, T any](ctx context.Context, s store.Store, kind store.Type[S, T], name string) (obj *store.Resource[S, T], err error) {
	err = s.View(ctx, func(r store.Reader) (err error) {
		obj, err = Lookup(r, kind, name)
		return err
	})
	return obj, err
}

// FindVMs returns the VMs that have value in index, sorted by name.
func FindVMs(r store.Reader, index, value string) ([]*VM, error) {
	vms, _, err := VMs.List(r, store.Query{Index: index, Value: value})
	return vms, err
}

// SetupError is a failure that lasts until an operator corrects the setup of the server or a host.
type SetupError struct{ Err error }

func (e SetupError) Error() string { return e.Err.Error() }

// Connect returns a client for a host's Metal API. It verifies the host's identity.
type Connect func(*Host) *metal.Client

// SizeOf returns the size of a VM on its host.
func SizeOf(d *metalv1.Desired) atlasv1.Resources {
	return atlasv1.Resources{CPUMillicores: int64(d.CPUMillicores), MemoryMiB: int64(d.MemoryMiB), DiskMiB: d.DiskMiB}
}

// IsTrue reports whether the condition of the given type is True.
func IsTrue(r meta.Readiness, conditionType string) bool {
	c := meta.FindCondition(r.Conditions, conditionType)
	return c != nil && c.Status == meta.ConditionTrue
}

// ReadyCondition returns the Ready condition, or the zero value if there is none.
func ReadyCondition(r meta.Readiness) meta.Condition {
	return *cmp.Or(meta.FindCondition(r.Conditions, meta.ConditionReady), &meta.Condition{})
}

// HostReady reports whether the Ready condition of host is True.
func HostReady(host *Host) bool { return IsTrue(host.Status.Readiness, meta.ConditionReady) }

// ReasonHostDegraded is the reason why a host is not Ready if it responds, but reports a fault or
// is cut off from the mesh.
const ReasonHostDegraded = "Degraded"

// HostResponds reports whether requests can be sent to host. A degraded host gets no new VMs, but those
// that it has can be observed, deleted and moved away.
func HostResponds(host *Host) bool {
	return HostReady(host) || ReadyCondition(host.Status.Readiness).Reason == ReasonHostDegraded
}

// SetCondition sets a condition to True or False.
func SetCondition(r *meta.Readiness, conditionType string, holds bool, reason, message string) {
	status := meta.ConditionFalse
	if holds {
		status = meta.ConditionTrue
	}
	meta.SetCondition(&r.Conditions, meta.Condition{Type: conditionType, Status: status, Reason: reason, Message: message}, time.Now().UTC())
}

// RemoveCondition removes the condition of the given type, if there is one.
func RemoveCondition(r *meta.Readiness, conditionType string) {
	r.Conditions = slices.DeleteFunc(r.Conditions, func(c meta.Condition) bool { return c.Type == conditionType })
}

// RemoveFinalizer removes [atlasv1.Finalizer] from m. Copies of m are not affected.
func RemoveFinalizer(m *store.Metadata) {
	m.Finalizers = slices.DeleteFunc(slices.Clone(m.Finalizers), func(f string) bool { return f == atlasv1.Finalizer })
}

// Abbreviate joins up to limit names with commas, and counts the rest.
func Abbreviate(names []string, limit int) string {
	if len(names) <= limit {
		return strings.Join(names, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
}

// DescribeObstacles names the first few of the hosts that have each obstacle, in a stable order.
func DescribeObstacles(hostsByObstacle map[string][]string) string {
	var parts []string
	for obstacle, hosts := range hostsByObstacle {
		parts = append(parts, Abbreviate(slices.Sorted(slices.Values(hosts)), 8)+": "+obstacle)
	}
	slices.Sort(parts)
	return strings.Join(parts, "; ")
}

// VMUsers returns references to vms.
func VMUsers(vms []*VM) (users []meta.ObjectReference) {
	for _, vm := range vms {
		users = append(users, Users("VirtualMachine", vm.Name)...)
	}
	return users
}

// Users returns references to the named objects of a kind, such as "VirtualMachine".
func Users(kind string, names ...string) (refs []meta.ObjectReference) {
	for _, name := range names {
		refs = append(refs, meta.ObjectReference{Kind: kind, Name: name})
	}
	return refs
}

// DescribeUsers names the first few of the objects that use another.
func DescribeUsers(users []meta.ObjectReference) string {
	nouns := map[string]string{
		"VirtualMachine": "virtual machine", "Image": "image", "VMRestore": "restore", "ReservedAddress": "reserved address", "LoadBalancer": "load balancer",
	}
	var names []string
	for _, user := range users {
		names = append(names, fmt.Sprintf("%s %q", nouns[user.Kind], user.Name))
	}
	return Abbreviate(names, 5)
}

// SummarizeProgress adds the progress of a transfer, which may be nil, to a summary.
func SummarizeProgress(p *atlasv1.Progress, s *meta.Summary) {
	if p != nil {
		s.Done, s.Total = p.Bytes, p.TotalBytes
	}
}
