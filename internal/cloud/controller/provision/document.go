package provision

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/tofu"
)

// talosSource resolves to the embedded Talos provider, which is compatible with the published one.
const talosSource = "siderolabs/talos"

// document builds a main.tf.json. Maps are encoded with sorted keys.
type document struct {
	timing    cluster.Timing
	required  map[string]provider.RequiredProvider
	groups    map[string]any            // machine configuration inputs, by node group or "GROUP/SLOT"
	machines  map[string]map[string]any // by slot
	resources map[string]map[string]any
	data      map[string]map[string]any
	imports   []any
	patched   bool // some machine has patches of its own
}

// newDocument returns a document whose only resource is the tenant's secrets.
func (p *Provisioner) newDocument(s *cluster.Snapshot) *document {
	// Empty groups count too: their providers may have resources left to destroy.
	required := map[string]provider.RequiredProvider{"talos": {Source: talosSource}}
	for _, g := range s.Groups {
		if s.Tenant.Deleting() && !s.MayHaveResources(cluster.GroupName(g)) {
			continue // Its provider may be impossible to install.
		}
		module, _ := p.Modules.Get(g.Spec.ProviderClass)
		if m, ok := module.(provider.Requirer); ok && s.AwaitsSettings(g, p.Modules) == "" {
			maps.Copy(required, m.Requires())
		}
	}
	return &document{
		timing: p.Timing, required: required, groups: map[string]any{}, machines: map[string]map[string]any{},
		data: map[string]map[string]any{},
		resources: map[string]map[string]any{"talos_machine_secrets": {"cluster": map[string]any{
			"talos_version": "v" + s.Tenant.Spec.TalosVersion,
			// A Talos upgrade must not regenerate the secrets.
			"lifecycle": map[string]any{"ignore_changes": "all", "prevent_destroy": false},
		}}},
	}
}

// buildDocument returns a document with the given slots. endpoint is an OpenTofu template.
func (p *Provisioner) buildDocument(s *cluster.Snapshot, slots []provider.Slot, endpoint string) (*document, error) {
	byGroup := map[string][]provider.Slot{}
	for _, slot := range slots {
		name := cluster.SlotGroup(slot.Key)
		byGroup[name] = append(byGroup[name], slot)
	}
	doc := p.newDocument(s)
	inputs := map[string]talos.ConfigInput{}
	for _, name := range slices.Sorted(maps.Keys(byGroup)) {
		g := s.Group(name)
		if g == nil {
			return nil, fmt.Errorf("node group %q no longer exists but still has machines", name)
		}
		module, ok := p.Modules.Get(g.Spec.ProviderClass)
		if !ok {
			return nil, fmt.Errorf("node group %q: provider class %q is not one of %s", name, g.Spec.ProviderClass, strings.Join(p.Modules.Classes(), ", "))
		}
		input := talos.InputOf(s.Tenant, s.Patches, g)
		inputs[name] = input
		input.Endpoint = endpoint
		image, err := talosImage(s, g)
		if err != nil {
			return nil, fmt.Errorf("node group %q: %w", name, err)
		}
		doc.addInput(name, input)
		key := strconv.Quote(name)
		if _, creates := module.(provider.Provisioner); creates {
			key = doc.addBootInputs(name, input, bootPatches(s, g, inputs[name], byGroup[name]))
		}
		err = doc.addGroup(module, provider.Group{
			Name: name, Config: g.Spec.ProviderConfig, Slots: byGroup[name], Tenant: s.Tenant.Name, UID: s.Tenant.UID,
			UserData: fmt.Sprintf("data.talos_machine_configuration.group[%s].machine_configuration", key),
			Inputs:   fmt.Sprintf("local.groups[%s]", key), Role: input.Role, TalosImage: image,
		})
		if err != nil {
			return nil, fmt.Errorf("node group %q: %w", name, err)
		}
		if err := doc.addInstallPatches(input, s.Members(name)); err != nil {
			return nil, fmt.Errorf("node group %q: %w", name, err)
		}
	}
	for slot, m := range doc.machines {
		m["hardware_ids"] = hardwareIDs(s.At(slot))
		if bound := s.At(slot); bound != nil {
			for _, patch := range inputs[cluster.GroupOf(bound)].MachinePatches(s.Patches, bound) {
				earlier, _ := m["config_patches"].([]string)
				m["config_patches"] = append(earlier, provider.Literal(patch))
				doc.patched = true
			}
		}
	}
	return doc, nil
}

// talosImage returns the default image of the VMs of g. They never run the installer, so the image must
// also have the schematic that a patch of machine.install.image asks for.
func talosImage(s *cluster.Snapshot, g *cloud.NodeGroup) (string, error) {
	if g.Spec.ProviderClass != cloud.ClassAtlas {
		return "", nil
	}
	policy, err := talos.InstallPolicyOf(s.Tenant, s.Patches, g)
	if err != nil {
		return "", fmt.Errorf("choose the image: %w", err)
	}
	return policy.Media(nil).ImageName(), nil
}

// addInstallPatches gives the machines of a group their own installation and settings.
func (d *document) addInstallPatches(in talos.ConfigInput, machines []*cloud.Machine) error {
	policyOf := sync.OnceValues(func() (talos.InstallPolicy, error) {
		in.Endpoint = "" // It may be a template.
		return talos.PatchedInstall(in)
	})
	for _, m := range machines {
		slot := d.machines[cluster.Slot(m)]
		if slot == nil || !needsInstallPatches(m) {
			continue
		}
		policy, err := policyOf()
		if err != nil {
			return err
		}
		var patches []string
		for _, patch := range policy.Patches(m) {
			patches = append(patches, provider.Literal(patch))
			slot["config_patches"] = patches
			d.patched = true
		}
	}
	return nil
}

func needsInstallPatches(m *cloud.Machine) bool {
	if m.Status.Settings != nil {
		return true
	}
	install := m.Status.Install
	return install != nil && (install.Disk != "" || install.Image != "" || install.Encrypted)
}

// hardwareIDs returns the identity that the Talos provider verifies before it changes m. There is
// none if m is nil, or if a provider may recreate it during the run.
func hardwareIDs(m *cloud.Machine) []string {
	ids := []string{}
	if m != nil && !cluster.Provisioned(m) {
		for _, id := range m.Status.Hardware.Identity().Strings() {
			ids = append(ids, provider.Literal(id))
		}
	}
	return ids
}

// bootPatches returns the patches that target single instances of g, by slot. An instance must boot with
// them: once it has joined, it is too late to change its volumes, hostname or taints.
func bootPatches(s *cluster.Snapshot, g *cloud.NodeGroup, in talos.ConfigInput, slots []provider.Slot) map[string][]string {
	patches := map[string][]string{}
	for _, slot := range slots {
		// The stand-in has no provider, and so lacks the patch that the provider's module adds.
		m := cloud.SlotStandIn(g, slot.Key)
		if bound := s.At(slot.Key); bound != nil {
			m.Name = bound.Name
			m.Status = bound.Status
		}
		if own := in.MachinePatches(s.Patches, m); len(own) > 0 && !slot.Surplus {
			patches[slot.Key] = own
		}
	}
	return patches
}

// addBootInputs adds a configuration for each slot that has patches. It returns an expression for the key
// of the configuration that the slot each.key boots with.
func (d *document) addBootInputs(group string, shared talos.ConfigInput, patches map[string][]string) string {
	if len(patches) == 0 {
		return strconv.Quote(group)
	}
	keys := map[string]string{}
	for slot, own := range patches {
		in := shared
		in.Patches = slices.Concat(shared.Patches, own)
		keys[slot] = group + "/" + slot
		d.addInput(keys[slot], in)
	}
	table, _ := json.Marshal(keys) // Strings always marshal.
	return fmt.Sprintf("lookup(%s, each.key, %q)", table, group)
}

// addInput adds a machine configuration under the given key.
func (d *document) addInput(key string, in talos.ConfigInput) {
	in = in.WithoutContract()
	patches := make([]string, len(in.Patches))
	for i, p := range in.Patches {
		patches[i] = provider.Literal(p)
	}
	d.groups[key] = map[string]any{
		"cluster_name": provider.Literal(in.Cluster), "cluster_endpoint": in.Endpoint, "machine_type": string(in.Role),
		"talos_version": "v" + in.TalosVersion, "kubernetes_version": in.KubernetesVersion, "config_patches": patches,
	}
}

// addGroup adds the resources and the slots of a node group.
func (d *document) addGroup(module provider.Module, g provider.Group) error {
	f, err := module.Render(g)
	if err != nil {
		return err
	}
	for slot, node := range f.Nodes {
		d.machines[slot] = map[string]any{"group": g.Name, "node": node.Node, "endpoint": node.Endpoint}
	}
	d.imports = append(d.imports, f.Imports...)
	return errors.Join(merge(d.resources, f.Resources), merge(d.data, f.Data))
}

func merge(into, from map[string]map[string]any) error {
	for kind, named := range from {
		if into[kind] == nil {
			into[kind] = map[string]any{}
		}
		for n, body := range named {
			if _, taken := into[kind][n]; taken {
				return fmt.Errorf("%s.%s already exists", kind, n)
			}
			into[kind][n] = body
		}
	}
	return nil
}

// addMachines adds the resource that configures the machines of all groups.
func (d *document) addMachines() {
	timeout := seconds(d.timing.MachineTimeout)
	machine := map[string]any{
		"for_each":                    "${local.machines}",
		"client_configuration":        "${talos_machine_secrets.cluster.client_configuration}",
		"machine_configuration_input": "${data.talos_machine_configuration.group[each.value.group].machine_configuration}",
		"node":                        "${each.value.node}",
		"endpoint":                    "${each.value.endpoint}",
		"hardware_ids":                "${each.value.hardware_ids}",
		"timeouts":                    map[string]any{"create": timeout, "update": timeout},
	}
	if d.patched {
		machine["config_patches"] = "${try(each.value.config_patches, null)}"
	}
	d.resources["talos_machine_configuration_apply"] = map[string]any{"machine": machine}
}

func (d *document) encode() []byte {
	if len(d.machines) > 0 {
		d.addMachines()
	}
	root := map[string]any{
		"terraform": map[string]any{
			"required_providers": d.required,
			"backend":            map[string]any{"http": map[string]any{}},
			"encryption":         tofu.Encryption(""),
		},
		"resource": d.resources,
	}
	if len(d.groups) > 0 {
		root["locals"] = map[string]any{"groups": d.groups, "machines": d.machines}
		group := provider.ConfigurationData("each.value")
		group["for_each"] = "${local.groups}"
		configurations := map[string]any{"group": group}
		maps.Copy(configurations, d.data["talos_machine_configuration"])
		d.data["talos_machine_configuration"] = configurations
		root["data"] = d.data
	}
	if len(d.imports) > 0 {
		root["import"] = d.imports
	}
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	e.SetIndent("", "  ")
	if err := e.Encode(root); err != nil {
		panic("encode a configuration of strings and maps: " + err.Error())
	}
	return b.Bytes()
}

func seconds(d time.Duration) string { return fmt.Sprintf("%ds", max(1, int(d/time.Second))) }
