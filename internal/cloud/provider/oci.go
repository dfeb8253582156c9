package provider

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// The OCI provider's source and pinned version.
const (
	ociSource  = "oracle/oci"
	ociVersion = "7.32.0"
)

var ocidPattern = regexp.MustCompile(`^ocid1\.[a-z0-9]+\.[!-~]+$`)

// OCI is the provider class for Oracle Cloud Infrastructure instances.
type OCI struct{ schema }

func newOCI() OCI {
	const description = "EXPERIMENTAL: not tested against the real cloud. Oracle Cloud Infrastructure instances. " +
		"Each boots a Talos image with its machine configuration as user data. " +
		"Credentials come from the server's environment (OCI_*) or ~/.oci/config. " +
		"A control plane of this class requires the tenant's controlPlaneEndpoint."
	return OCI{newSchema[ociConfig]("oci", description).withShortStrings()}
}

type ociConfig struct {
	Shape              string   `json:"shape,omitempty" required:"true" doc:"Instance shape, such as VM.Standard.A1.Flex"`
	Image              string   `json:"image,omitempty" required:"true" doc:"Display name or OCID of the Talos image"`
	CompartmentID      string   `json:"compartmentId,omitempty" pattern:"^ocid1\\.[a-z0-9]+\\.[!-~]+$" patternDescription:"an OCID" doc:"Compartment of the instances and the image. No instance is created until this or a server default is set"`
	SubnetID           string   `json:"subnetId,omitempty" pattern:"^ocid1\\.[a-z0-9]+\\.[!-~]+$" patternDescription:"an OCID" doc:"Subnet; must be reachable from the Freehold server unless publicAddress is set. No instance is created until this or a server default is set"`
	AvailabilityDomain string   `json:"availabilityDomain,omitempty" doc:"Availability domain; defaults to the compartment's first"`
	OCPUs              float64  `json:"ocpus,omitempty" minimum:"1" default:"2" doc:"OCPUs per instance, for flexible shapes"`
	MemoryGiB          float64  `json:"memoryGiB,omitempty" minimum:"1" default:"8" doc:"Memory per instance, for flexible shapes"`
	BootVolumeGiB      int      `json:"bootVolumeGiB,omitempty" minimum:"50" default:"50" doc:"Boot volume size"`
	PublicAddress      bool     `json:"publicAddress,omitempty" default:"false" doc:"Assign each instance a public address and connect to that"`
	SecurityGroupIDs   []string `json:"securityGroupIds,omitempty" pattern:"^ocid1\\.[a-z0-9]+\\.[!-~]+$" patternDescription:"an OCID" doc:"Network security groups"`
}

// incomplete names the settings that neither the node group nor the server's defaults provide.
func (c ociConfig) incomplete() string {
	var missing []string
	if c.CompartmentID == "" {
		missing = append(missing, "compartmentId")
	}
	if c.SubnetID == "" {
		missing = append(missing, "subnetId")
	}
	if len(missing) == 0 {
		return ""
	}
	return "set " + strings.Join(missing, " and ") + ` under "oci" in the server's --provider-defaults file, or in spec.providerConfig`
}

// Mappings implements Module.
func (OCI) Mappings() []cloudv1.Mapping {
	return []cloudv1.Mapping{{TFType: "oci_core_instance", Resource: "Machine"}}
}

// Claim implements Module.
func (o OCI) Claim(config json.RawMessage) (Claim, error) {
	var c ociConfig
	err := o.decode(config, &c)
	return Claim{Fingerprint: fingerprint(c), Incomplete: c.incomplete()}, err
}

// Experimental implements Provisioner.
func (OCI) Experimental() bool { return true }

// Requires implements Requirer.
func (OCI) Requires() map[string]RequiredProvider {
	return map[string]RequiredProvider{"oci": {Source: ociSource, Version: ociVersion}}
}

// Address implements Provisioner. An instance's address is unknown until it is created.
func (OCI) Address(string, string) string { return "" }

// Machine implements Provisioner.
func (OCI) Machine(_ string, attributes json.RawMessage) (Machine, error) {
	var a struct {
		ID      string            `json:"id"`
		Public  string            `json:"public_ip"`
		Private string            `json:"private_ip"`
		Tags    map[string]string `json:"freeform_tags"`
	}
	err := json.Unmarshal(attributes, &a)
	return Machine{ID: a.ID, Address: cmp.Or(a.Public, a.Private), Fingerprint: a.Tags[tagFingerprint]}, err
}

// Render implements Module.
func (o OCI) Render(g Group) (Fragment, error) {
	var c ociConfig
	if err := o.decode(g.Config, &c); err != nil {
		return Fragment{}, err
	}
	if remedy := c.incomplete(); remedy != "" {
		return Fragment{}, errors.New(remedy)
	}
	f := Fragment{Nodes: nodes(g), Data: map[string]map[string]any{}}
	name := identifier(g.Name)
	compartment := Literal(c.CompartmentID)

	image := Literal(c.Image)
	domain := Literal(c.AvailabilityDomain)
	if !ocidPattern.MatchString(c.Image) {
		f.Data["oci_core_images"] = map[string]any{name: map[string]any{
			"compartment_id": compartment, "display_name": image, "sort_by": "TIMECREATED", "sort_order": "DESC",
		}}
		image = fmt.Sprintf("${data.oci_core_images.%s.images[0].id}", name)
	}
	if domain == "" {
		f.Data["oci_identity_availability_domains"] = map[string]any{name: map[string]any{"compartment_id": compartment}}
		domain = fmt.Sprintf("${data.oci_identity_availability_domains.%s.availability_domains[0].name}", name)
	}
	vnic := map[string]any{"subnet_id": Literal(c.SubnetID), "assign_public_ip": strconv.FormatBool(c.PublicAddress)}
	if len(c.SecurityGroupIDs) > 0 {
		ids := make([]string, len(c.SecurityGroupIDs))
		for i, id := range c.SecurityGroupIDs {
			ids[i] = Literal(id)
		}
		vnic["nsg_ids"] = ids
	}
	instance := map[string]any{
		"display_name": Literal(g.Tenant) + "-${each.key}", "compartment_id": compartment, "availability_domain": domain, "shape": Literal(c.Shape),
		"source_details": []any{map[string]any{
			"source_type": "image", "source_id": image, "boot_volume_size_in_gbs": strconv.Itoa(c.BootVolumeGiB),
		}},
		"create_vnic_details": []any{vnic},
		"metadata":            map[string]any{"user_data": "${base64encode(" + g.UserData + ")}"},
		"freeform_tags":       map[string]any{tagTenant: g.UID, tagSlot: "${each.key}", tagFingerprint: fingerprint(c)},
		// These attributes would replace or restart all instances at once, so they affect only new
		// ones. Running instances receive configuration changes through the Talos API.
		"lifecycle": map[string]any{"ignore_changes": []string{
			"metadata", "shape", "shape_config", "source_details", "create_vnic_details", "availability_domain", "compartment_id", "freeform_tags",
		}},
	}
	if strings.HasSuffix(c.Shape, ".Flex") {
		instance["shape_config"] = []any{map[string]any{"ocpus": c.OCPUs, "memory_in_gbs": c.MemoryGiB}}
	}
	// found is an expression that maps slot keys to the IDs of this tenant's existing instances.
	found := fmt.Sprintf("{for i in data.oci_core_instances.%s.instances : i.freeform_tags[%q] => i.id if "+
		"lookup(i.freeform_tags, %q, \"\") == %q && contains(keys(i.freeform_tags), %q) && !contains([\"TERMINATING\", \"TERMINATED\"], i.state)}",
		name, tagSlot, tagTenant, g.UID, tagSlot)
	instance["for_each"] = forEach(g.Slots, fmt.Sprintf("keys(%s)", found))
	if untracked := untrackedSlots(g.Slots); len(untracked) > 0 {
		f.Data["oci_core_instances"] = map[string]any{name: map[string]any{"compartment_id": compartment}}
		keys, _ := json.Marshal(untracked)
		f.Imports = []any{importBlock("oci_core_instance."+name, fmt.Sprintf("{for s, id in %s : s => id if contains(%s, s)}", found, keys))}
	}
	f.Resources = map[string]map[string]any{"oci_core_instance": {name: instance}}
	return f, nil
}
