package provider

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

const (
	// atlasSource resolves to the provider that is built into the server.
	atlasSource  = "freehold/atlas"
	atlasVM      = "atlas_virtual_machine"
	atlasAddress = "atlas_reserved_address"
)

// Atlas is the provider class for VMs on the server's own hosts.
type Atlas struct{ schema }

func newAtlas() Atlas {
	const description = "Virtual machines on this server's hosts. Each has a reserved address and boots a Talos image " +
		"with its machine configuration as NoCloud user data."
	return Atlas{newSchema[atlasConfig](cloud.ClassAtlas, description).withShortStrings()}
}

type atlasConfig struct {
	Image         string `json:"image,omitempty" doc:"Name of a Talos image for the nocloud platform; by default, the one in the catalog that has the tenant's version and extensions"`
	CPUMillicores int64  `json:"cpuMillicores,omitempty" minimum:"1" default:"2000" doc:"CPU in thousandths of a CPU"`
	MemoryMiB     int64  `json:"memoryMiB,omitempty" minimum:"1" default:"4096" doc:"Memory in MiB"`
	DiskMiB       int64  `json:"diskMiB,omitempty" minimum:"1" default:"20480" doc:"Disk size in MiB"`
	StoragePool   string `json:"storagePool,omitempty" doc:"Storage pool of the boot disks; by default, local"`
	Failover      bool   `json:"failover,omitempty" doc:"Start a machine on another host if its own is lost; requires a shared storagePool. Turning it on affects only new machines"`
	AddressPool   string `json:"addressPool,omitempty" doc:"Pool of the machines' addresses, which must be reachable from the Freehold server; by default, the default pool"`
	HostSelector  string `json:"hostSelector,omitempty" doc:"Label selector for the hosts; a change applies to new machines and to migrations"`
}

// fingerprint hashes c without the fields that need no new VM. The default image is not part
// of it, so that an upgrade replaces no VM.
func (c atlasConfig) fingerprint() string {
	c.HostSelector = ""
	c.Failover = false
	return fingerprint(c)
}

// Mappings implements Module.
func (Atlas) Mappings() []cloudv1.Mapping {
	return []cloudv1.Mapping{{TFType: atlasVM, Resource: "Machine"}}
}

// Validate implements Module.
func (a Atlas) Validate(config json.RawMessage, count int, at *field.Path) field.ErrorList {
	errs := a.schema.Validate(config, count, at)
	var c atlasConfig
	if len(errs) > 0 || a.decode(config, &c) != nil {
		return errs
	}
	if c.AddressPool == atlasv1.NoAddressPool {
		errs = append(errs, field.Invalid(at.Child("addressPool"), c.AddressPool, "machines need a public address"))
	}
	if c.Failover && cmp.Or(c.StoragePool, atlasv1.DefaultStoragePool) == atlasv1.DefaultStoragePool {
		errs = append(errs, field.Invalid(at.Child("failover"), true, "requires a shared storagePool"))
	}
	if _, err := labels.Parse(c.HostSelector); err != nil {
		errs = append(errs, field.Invalid(at.Child("hostSelector"), c.HostSelector, err.Error()))
	}
	return errs
}

// Claim implements Module.
func (a Atlas) Claim(config json.RawMessage) (Claim, error) {
	var c atlasConfig
	err := a.decode(config, &c)
	return Claim{Fingerprint: c.fingerprint()}, err
}

// VMImage returns the image that a providerConfig of the class atlas names, itself or through the defaults.
func (r *Registry) VMImage(config json.RawMessage) string { return r.atlasConfig(config).Image }

// VMDiskMiB implements [cloud.ProviderRules].
func (r *Registry) VMDiskMiB(config json.RawMessage) int64 { return r.atlasConfig(config).DiskMiB }

// VMAddressPool is like [Registry.VMImage], but returns the address pool.
func (r *Registry) VMAddressPool(config json.RawMessage) string {
	return r.atlasConfig(config).AddressPool
}

// VMStoragePool is like [Registry.VMImage], but returns the storage pool of the boot disk.
func (r *Registry) VMStoragePool(config json.RawMessage) string {
	return r.atlasConfig(config).StoragePool
}

// VMHostSelector is like [Registry.VMImage], but returns the host selector.
func (r *Registry) VMHostSelector(config json.RawMessage) string {
	return r.atlasConfig(config).HostSelector
}

// VMResources is like [Registry.VMImage], but returns the size of a VM.
func (r *Registry) VMResources(config json.RawMessage) atlasv1.Resources {
	c := r.atlasConfig(config)
	return atlasv1.Resources{CPUMillicores: c.CPUMillicores, MemoryMiB: c.MemoryMiB, DiskMiB: c.DiskMiB}
}

func (r *Registry) atlasConfig(config json.RawMessage) (c atlasConfig) {
	if a, ok := r.modules[cloud.ClassAtlas].(Atlas); ok {
		_ = a.decode(config, &c) // Validate reports an invalid one.
	}
	return c
}

// Experimental implements Provisioner.
func (Atlas) Experimental() bool { return false }

// Requires implements Requirer.
func (Atlas) Requires() map[string]RequiredProvider {
	return map[string]RequiredProvider{"atlas": {Source: atlasSource}}
}

// Address implements Provisioner. No VM supplies the endpoint, because a load balancer does.
func (Atlas) Address(_, _ string) string { return "" }

// Machine implements Provisioner.
func (Atlas) Machine(_ string, attributes json.RawMessage) (Machine, error) {
	var a struct {
		ID      string            `json:"id"`
		Address string            `json:"public_ipv4"`
		Labels  map[string]string `json:"labels"`
	}
	err := json.Unmarshal(attributes, &a)
	return Machine{ID: a.ID, Address: a.Address, Fingerprint: a.Labels[tagFingerprint]}, err
}

// atlasName returns an expression for the name of a slot's VM and address. That is the slot's
// key if it starts with the tenant's name, as by default, and otherwise TENANT--KEY. No two slots of a
// tenant may have the same name. slot is an expression for the key.
func atlasName(g Group, slot string) string {
	const (
		maxPrefix  = 58 // leaves room for the slot's index in a name of 63 characters
		hashLength = 8
	)
	prefix := g.Name
	if !strings.HasPrefix(prefix, g.Tenant+"-") || strings.HasPrefix(prefix, g.Tenant+"--") {
		prefix = g.Tenant + "--" + prefix
	}
	if len(prefix) > maxPrefix {
		prefix = prefix[:maxPrefix-hashLength] + fingerprint(prefix)[:hashLength]
	}
	return fmt.Sprintf(`format("%s%%s", trimprefix(%s, %q))`, prefix, slot, g.Name)
}

// Render implements Module.
func (a Atlas) Render(g Group) (Fragment, error) {
	var c atlasConfig
	if err := a.decode(g.Config, &c); err != nil {
		return Fragment{}, err
	}
	id := identifier(g.Name)
	name := "${" + atlasName(g, "each.key") + "}"
	network := cloud.VMNetwork(g.UID)
	tags := labels.Set{cloudv1.LabelTenant: g.Tenant, cloudv1.LabelNodeGroup: g.Name, cloudv1.LabelRole: string(g.Role)}
	address := map[string]any{
		"name": name, "owner": g.UID, "labels": tags,
		"lifecycle": map[string]any{"ignore_changes": []string{"address_pool", "labels"}},
	}
	if c.AddressPool != "" {
		address["address_pool"] = Literal(c.AddressPool)
	}
	vm := map[string]any{
		"name": name, "owner": g.UID, "labels": labels.Merge(tags, labels.Set{tagFingerprint: c.fingerprint()}),
		"image": Literal(cmp.Or(c.Image, g.TalosImage)), "cpu_millicores": c.CPUMillicores, "memory_mib": c.MemoryMiB, "disk_mib": c.DiskMiB,
		"network": network, "reserved_address": fmt.Sprintf("${%s.%s[each.key].name}", atlasAddress, id),
		"host_selector": Literal(c.HostSelector),
		"user_data":     fmt.Sprintf("${data.talos_machine_configuration.atlas_%s[each.key].machine_configuration}", id),
	}
	// These affect only new VMs. Running ones receive configuration changes through the Talos API.
	ignored := []string{"user_data", "image", "cpu_millicores", "memory_mib", "disk_mib", "labels"}
	if c.StoragePool != "" {
		vm["storage_pool"] = Literal(c.StoragePool)
		ignored = append(ignored, "storage_pool")
	}
	if c.Failover {
		vm["failover"] = true
		ignored = append(ignored, "failover") // the disk of an existing VM may be local
	}
	vm["lifecycle"] = map[string]any{"ignore_changes": ignored}
	if g.Role == cloudv1.RoleControlPlane {
		vm["placement_group"] = network // etcd spans all control-plane groups
	} else {
		vm["placement_group"] = network + "-" + fingerprint(g.Name)[:8]
	}
	config := ConfigurationData(g.Inputs)
	config["for_each"] = fmt.Sprintf("${%s.%s}", atlasAddress, id)
	patch := cloud.CertificatePatch(g.Role, "%[1]s")
	config["config_patches"] = fmt.Sprintf("${concat(%s.config_patches, [format(%q, each.value.address)])}", g.Inputs, patch)
	f := Fragment{
		Nodes:     nodes(g),
		Resources: map[string]map[string]any{atlasAddress: {id: address}, atlasVM: {id: vm}},
		Data:      map[string]map[string]any{"talos_machine_configuration": {"atlas_" + id: config}},
	}

	// Creating an object adopts one that a killed run left behind, so only the leftovers of surplus
	// slots need to be imported.
	surplus := []string{}
	for _, s := range g.Slots {
		if s.Surplus {
			surplus = append(surplus, s.Key)
		}
	}
	// found returns an expression for the surplus slots that have an existing object of the given kind.
	found := func(kind string) string {
		keys, _ := json.Marshal(surplus)
		return fmt.Sprintf("[for k in %s : k if contains(data.atlas_owned.%s.%s, %s)]", keys, id, kind, atlasName(g, "k"))
	}
	vms := found("virtual_machines")
	addresses := found("reserved_addresses")
	if slices.ContainsFunc(g.Slots, func(s Slot) bool { return s.Prune }) {
		addresses = vms // Leaving out the surplus addresses that have no VM destroys them.
	}
	vm["for_each"] = forEach(g.Slots, vms)
	address["for_each"] = forEach(g.Slots, addresses)
	if len(surplus) > 0 {
		f.Data["atlas_owned"] = map[string]any{id: map[string]any{"owner": g.UID}}
		ids := func(slots string) string {
			return fmt.Sprintf(`{for s in %s : s => format("%s/%%s", %s)}`, slots, g.UID, atlasName(g, "s"))
		}
		f.Imports = []any{importBlock(atlasAddress+"."+id, ids(addresses)), importBlock(atlasVM+"."+id, ids(vms))}
	}
	return f, nil
}
