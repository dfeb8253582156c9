package provider

import (
	"cmp"
	"encoding/json"
	"fmt"
	"regexp"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// The OpenStack provider's source and pinned version. Keep in sync with tools/openstack.
const (
	openStackSource  = "terraform-provider-openstack/openstack"
	openStackVersion = "3.4.0"
)

var uuidPattern = regexp.MustCompile(`^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$`)

// OpenStack is the provider class for OpenStack servers.
type OpenStack struct{ schema }

func newOpenStack() OpenStack {
	const description = "OpenStack servers. Each has its own port and boots a Talos image with its machine configuration as user data. " +
		"The cloud and its credentials come from the Freehold server's environment (OS_*) or clouds.yaml."
	return OpenStack{newSchema[openStackConfig]("openstack", description).withShortStrings()}
}

type openStackConfig struct {
	Image            string   `json:"image,omitempty" required:"true" doc:"Name or ID of the Talos image"`
	Flavor           string   `json:"flavor,omitempty" required:"true" doc:"Flavor name"`
	Network          string   `json:"network,omitempty" required:"true" doc:"Name or ID of the network; must be reachable from the Freehold server"`
	SecurityGroups   []string `json:"securityGroups,omitempty" doc:"Names or IDs of the ports' security groups; defaults to the project's default group"`
	AvailabilityZone string   `json:"availabilityZone,omitempty" doc:"Availability zone; by default the cloud chooses"`
	BootVolumeGiB    int      `json:"bootVolumeGiB,omitempty" minimum:"1" doc:"Boot from a new volume of this size instead of the flavor's disk; it is deleted with the server"`
	BootVolumeType   string   `json:"bootVolumeType,omitempty" doc:"Boot volume type; by default the cloud chooses"`
}

// Mappings implements Module.
func (OpenStack) Mappings() []cloudv1.Mapping {
	return []cloudv1.Mapping{{TFType: "openstack_compute_instance_v2", Resource: "Machine"}}
}

// Validate implements Module.
func (o OpenStack) Validate(config json.RawMessage, count int, at *field.Path) field.ErrorList {
	errs := o.schema.Validate(config, count, at)
	var c openStackConfig
	if len(errs) > 0 || o.decode(config, &c) != nil {
		return errs
	}
	if c.BootVolumeType != "" && c.BootVolumeGiB == 0 {
		errs = append(errs, field.Required(at.Child("bootVolumeGiB"), "required when bootVolumeType is set"))
	}
	return errs
}

// Claim implements Module.
func (o OpenStack) Claim(config json.RawMessage) (Claim, error) {
	var c openStackConfig
	err := o.decode(config, &c)
	return Claim{Fingerprint: c.fingerprint()}, err
}

// fingerprint hashes c without the fields that can be updated in place.
func (c openStackConfig) fingerprint() string {
	c.SecurityGroups = nil
	return fingerprint(c)
}

// Experimental implements Provisioner.
func (OpenStack) Experimental() bool { return false }

// Requires implements Requirer.
func (OpenStack) Requires() map[string]RequiredProvider {
	return map[string]RequiredProvider{"openstack": {Source: openStackSource, Version: openStackVersion}}
}

// Address implements Provisioner. The port is created before the server, so its address is known in
// advance. Like Machine, it prefers IPv4.
func (OpenStack) Address(group, slot string) string {
	ips := fmt.Sprintf("openstack_networking_port_v2.%s[%q].all_fixed_ips", identifier(group), slot)
	return fmt.Sprintf(`concat([for ip in %s : ip if !strcontains(ip, ":")], [for ip in %s : "[${ip}]" if strcontains(ip, ":")])[0]`, ips, ips)
}

// Machine implements Provisioner.
func (OpenStack) Machine(_ string, attributes json.RawMessage) (Machine, error) {
	var a struct {
		ID string `json:"id"`
		V4 string `json:"access_ip_v4"`
		V6 string `json:"access_ip_v6"`
		// Unlike metadata, all_metadata is also set for imported servers.
		Metadata map[string]string `json:"all_metadata"`
	}
	err := json.Unmarshal(attributes, &a)
	return Machine{ID: a.ID, Address: cmp.Or(a.V4, strings.Trim(a.V6, "[]")), Fingerprint: a.Metadata[tagFingerprint]}, err
}

// openStackRefs holds expressions for the IDs that a group refers to, and the data sources that
// resolve names to those IDs.
type openStackRefs struct {
	data           map[string]map[string]any
	network, image string
	securityGroups any
}

func (c openStackConfig) refs(name string) openStackRefs {
	p := openStackRefs{data: map[string]map[string]any{}, network: Literal(c.Network), image: Literal(c.Image)}
	if !uuidPattern.MatchString(c.Network) {
		p.data["openstack_networking_network_v2"] = map[string]any{name: map[string]any{"name": Literal(c.Network)}}
		p.network = fmt.Sprintf("${data.openstack_networking_network_v2.%s.id}", name)
	}
	if c.BootVolumeGiB > 0 && !uuidPattern.MatchString(c.Image) {
		p.data["openstack_images_image_v2"] = map[string]any{name: map[string]any{"name": Literal(c.Image), "most_recent": true}}
		p.image = fmt.Sprintf("${data.openstack_images_image_v2.%s.id}", name)
	}
	var ids []string
	named := map[string]string{}
	for _, g := range c.SecurityGroups {
		if uuidPattern.MatchString(g) {
			ids = append(ids, g)
			continue
		}
		named[Literal(g)] = Literal(g)
	}
	if len(named) > 0 {
		p.data["openstack_networking_secgroup_v2"] = map[string]any{name: map[string]any{"for_each": named, "name": "${each.value}"}}
		quoted, _ := json.Marshal(append([]string{}, ids...)) // A nil slice would encode as null.
		p.securityGroups = fmt.Sprintf("${concat(%s, [for g in data.openstack_networking_secgroup_v2.%s : g.id])}", quoted, name)
	} else if len(ids) > 0 {
		p.securityGroups = ids
	}
	return p
}

// Render implements Module.
func (o OpenStack) Render(g Group) (Fragment, error) {
	var c openStackConfig
	if err := o.decode(g.Config, &c); err != nil {
		return Fragment{}, err
	}
	f := Fragment{Nodes: nodes(g)}
	name := identifier(g.Name)
	refs := c.refs(name)
	f.Data = refs.data

	port := map[string]any{
		"name": Literal(g.Tenant) + "-${each.key}", "description": portDescription(g.UID),
		"network_id": refs.network,
		// Changing the group's network must not replace existing ports.
		"lifecycle": map[string]any{"ignore_changes": []string{"network_id", "fixed_ip"}},
	}
	if refs.securityGroups != nil {
		port["security_group_ids"] = refs.securityGroups
	}
	server := map[string]any{
		"name": Literal(g.Tenant) + "-${each.key}", "flavor_name": Literal(c.Flavor),
		"network":   []any{map[string]any{"port": fmt.Sprintf("${openstack_networking_port_v2.%s[each.key].id}", name)}},
		"user_data": "${" + g.UserData + "}", "config_drive": true,
		"metadata": map[string]any{tagTenant: g.UID, tagSlot: "${each.key}", tagFingerprint: c.fingerprint()},
		// These attributes would replace or resize all servers at once, so they affect only new
		// ones. Running servers receive configuration changes through the Talos API.
		"lifecycle": map[string]any{"ignore_changes": []string{
			"user_data", "config_drive", "image_id", "image_name", "flavor_id", "flavor_name", "block_device", "network", "availability_zone", "metadata",
		}},
	}
	switch {
	case c.BootVolumeGiB > 0:
		volume := map[string]any{
			"uuid": refs.image, "source_type": "image", "destination_type": "volume", "boot_index": 0,
			"volume_size": c.BootVolumeGiB, "delete_on_termination": true,
		}
		if c.BootVolumeType != "" {
			volume["volume_type"] = Literal(c.BootVolumeType)
		}
		server["block_device"] = []any{volume}
	case uuidPattern.MatchString(c.Image):
		server["image_id"] = c.Image
	default:
		server["image_name"] = Literal(c.Image)
	}
	if c.AvailabilityZone != "" {
		server["availability_zone"] = Literal(c.AvailabilityZone)
	}

	const (
		ports = "openstack_networking_port_ids_v2"
		found = "openstack_networking_port_v2"
	)
	port["for_each"] = forEach(g.Slots, fmt.Sprintf("[for s, p in data.%s.%s : s]", found, name))
	server["for_each"] = forEach(g.Slots, fmt.Sprintf(`[for s, p in data.%s.%s : s if p.device_id != ""]`, found, name))
	f.Resources = map[string]map[string]any{
		"openstack_networking_port_v2":  {name: port},
		"openstack_compute_instance_v2": {name: server},
	}
	if untracked := untrackedSlots(g.Slots); len(untracked) > 0 {
		// A port's description is set at creation, and its device_id identifies the server.
		f.Data[ports] = map[string]any{name: map[string]any{"for_each": setOf(untracked), "description": portDescription(g.UID)}}
		f.Data[found] = map[string]any{name: map[string]any{
			"for_each": fmt.Sprintf("${{for s, p in data.%s.%s : s => p.ids[0] if length(p.ids) > 0}}", ports, name),
			"port_id":  "${each.value}",
		}}
		f.Imports = []any{
			importBlock("openstack_networking_port_v2."+name, fmt.Sprintf("{for s, p in data.%s.%s : s => p.id}", found, name)),
			importBlock("openstack_compute_instance_v2."+name, fmt.Sprintf(`{for s, p in data.%s.%s : s => p.device_id if p.device_id != ""}`, found, name)),
		}
	}
	return f, nil
}

// portDescription returns the description used to find a port that is missing from the state.
func portDescription(uid string) string { return "freehold " + uid + " ${each.key}" }
