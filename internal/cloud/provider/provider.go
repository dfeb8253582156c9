// Package provider contains the built-in provider modules, which render node groups as OpenTofu
// resources. Modules do no I/O.
package provider

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

// Module is one provider class.
type Module interface {
	// Type returns the name of the provider class, such as "metal".
	Type() string
	// Schema returns the JSON schema of a node group's providerConfig.
	Schema() json.RawMessage
	// Mappings returns the OpenTofu resource types that are projected to API resources.
	Mappings() []cloudv1.Mapping
	// Validate returns all errors in the providerConfig of a group of count machines. config may be
	// empty. Field paths are relative to the path at.
	Validate(config json.RawMessage, count int, at *field.Path) field.ErrorList
	// Claim returns how a node group obtains machines. config must be valid.
	Claim(config json.RawMessage) (Claim, error)
	// Render returns the OpenTofu configuration for one node group.
	Render(Group) (Fragment, error)
}

// Provisioner is a module that creates machines instead of claiming registered ones. Each machine
// boots with its configuration as user data.
type Provisioner interface {
	Module
	// Address returns an expression for the future address of a slot's machine, or "" if the
	// address is unknown until the machine is created.
	Address(group, slot string) string
	// Machine decodes a machine from the state attributes of a resource type listed in Mappings.
	Machine(tfType string, attributes json.RawMessage) (Machine, error)
	Requirer
	// Experimental reports whether the module is untested against the real provider.
	Experimental() bool
}

// Requirer is a module that needs OpenTofu providers other than Talos.
type Requirer interface {
	// Requires returns those providers by local name.
	Requires() map[string]RequiredProvider
}

// Machine is a provisioned machine, as recorded in the state.
type Machine struct {
	// ID is assigned by the provider.
	ID string
	// Address is the address of the Talos API.
	Address string
	// Fingerprint is the [Claim.Fingerprint] at the time the machine was created.
	Fingerprint string
}

// Claim selects registered machines for the slots of a node group.
type Claim struct {
	// Addresses lists exactly the group's machines, in any order.
	Addresses []string
	// Selector matches unassigned machines if Addresses is empty.
	Selector labels.Selector
	// Fingerprint is set only by a [Provisioner]. It changes when a config change requires new
	// machines.
	Fingerprint string
	// Incomplete is a message for the user that names the settings still needed to create machines.
	// It is empty if none are missing.
	Incomplete string
}

// Group is the input for rendering a node group. Slots are sorted by key.
type Group struct {
	Name   string
	Config json.RawMessage
	Slots  []Slot
	// Tenant and UID name and tag the created resources, so that they can be imported later.
	Tenant, UID string
	Role        cloudv1.Role
	// TalosImage is the name in the image catalog of the group's Talos version and schematic.
	TalosImage string
	// UserData is an OpenTofu expression for the machine configuration of the slot each.key.
	UserData string
	// Inputs is an OpenTofu expression for the object from which that configuration is generated.
	Inputs string
}

// Slot is a stable position in a node group.
type Slot struct {
	// Key is "<group>-<index>".
	Key string
	// Address is the machine's Talos API address, "host" or "host:port". It is empty until the
	// machine exists.
	Address string
	// Untracked is true if a run may have created the machine without recording it in the state.
	// The machine is looked up by its tags and imported.
	Untracked bool
	// Surplus is true if the machine is no longer wanted. It may be imported, but is never created.
	Surplus bool
	// Prune destroys what is left of a surplus slot that has no machine, such as a reserved address.
	// OpenTofu destroys only what is in its state, so an earlier stage without Prune must have
	// imported those resources.
	Prune bool
}

// Node locates a slot's Talos API. Its fields are literals or "${…}" expressions.
type Node struct {
	// Node is the machine's address without a port.
	Node string
	// Endpoint is the address to dial, including the port unless that is the default.
	Endpoint string
}

// Fragment is a module's part of a tenant's configuration.
type Fragment struct {
	// Nodes is keyed by slot.
	Nodes map[string]Node
	// Resources and Data are keyed by type, then name.
	Resources, Data map[string]map[string]any
	// Imports holds import blocks.
	Imports []any
}

// RequiredProvider is one entry of required_providers.
type RequiredProvider struct {
	Source  string `json:"source"`
	Version string `json:"version,omitempty"`
}

// Registry holds the modules by type.
type Registry struct{ modules map[string]Module }

// NewRegistry returns a registry of the given modules.
func NewRegistry(modules ...Module) *Registry {
	r := &Registry{modules: make(map[string]Module, len(modules))}
	for _, m := range modules {
		r.modules[m.Type()] = m
	}
	return r
}

// Default returns a registry of all built-in modules.
func Default() *Registry { return NewRegistry(Metal{}, newOpenStack(), newOCI(), newAtlas()) }

// WithDefaults is like [Default], but adds operator-defined providerConfig defaults, keyed by class.
func WithDefaults(defaults map[string]json.RawMessage) (*Registry, error) {
	r := Default()
	for class, values := range defaults {
		m, ok := r.modules[class].(interface{ setDefaults(json.RawMessage) error })
		if !ok {
			return nil, fmt.Errorf("provider class %q does not support defaults", class)
		}
		if err := m.setDefaults(values); err != nil {
			return nil, fmt.Errorf("defaults of provider class %s: %w", class, err)
		}
	}
	return r, nil
}

// Get returns the module for a class.
func (r *Registry) Get(class string) (m Module, ok bool) {
	m, ok = r.modules[class]
	return m, ok
}

// Provisioner returns the module for a class, if it creates machines.
func (r *Registry) Provisioner(class string) (m Provisioner, ok bool) {
	m, ok = r.modules[class].(Provisioner)
	return m, ok
}

// Machine decodes a machine from a resource in the state. ok is false if no provisioner uses tfType
// for machines.
func (r *Registry) Machine(tfType string, attributes json.RawMessage) (found Machine, ok bool, err error) {
	matchesType := func(mapping cloudv1.Mapping) bool { return mapping.TFType == tfType }
	for _, class := range r.Classes() {
		m, isProvisioner := r.Provisioner(class)
		if !isProvisioner || !slices.ContainsFunc(m.Mappings(), matchesType) {
			continue
		}
		found, err = m.Machine(tfType, attributes)
		return found, err == nil, err
	}
	return Machine{}, false, nil
}

// NeedsEndpoint reports whether a control plane of the class requires an explicit endpoint. That is
// the case if machine addresses are unknown when their user data is generated, and there is no load balancer.
func (r *Registry) NeedsEndpoint(class string) bool {
	m, ok := r.Provisioner(class)
	balanced := class == cloud.ClassAtlas
	return ok && !balanced && m.Address("group", "group-0") == "" // any group and slot give the same answer
}

// Warnings returns warnings for a node group of the class. changed indicates that the providerConfig
// of a group with machines is being updated.
func (r *Registry) Warnings(class string, changed bool) []string {
	m, ok := r.Provisioner(class)
	if !ok {
		return nil
	}
	var out []string
	if m.Experimental() {
		out = append(out, fmt.Sprintf("provider class %s is experimental: it has not been tested against the real cloud", class))
	}
	if changed {
		out = append(out, "existing machines are not changed: "+
			"to replace them, delete them one by one or set the node group's annotation "+cloudv1.AnnotationReplaceMachines+" to true")
	}
	return out
}

// Classes returns the sorted class names.
func (r *Registry) Classes() []string { return slices.Sorted(maps.Keys(r.modules)) }

// CheckConfig validates a node group's providerConfig; see [Module].Validate.
func (r *Registry) CheckConfig(class string, config json.RawMessage, count int, at *field.Path) field.ErrorList {
	m, ok := r.modules[class]
	if !ok {
		return field.ErrorList{field.NotSupported(at, class, r.Classes())}
	}
	return m.Validate(config, count, at)
}

// Objects returns a Provider resource for each module, sorted by name.
func (r *Registry) Objects() []*cloud.Provider {
	var out []*cloud.Provider
	for _, t := range r.Classes() {
		m := r.modules[t]
		p := &cloud.Provider{
			Spec:   cloudv1.ProviderSpec{Type: t},
			Status: cloudv1.ProviderStatus{Mappings: m.Mappings(), ConfigSchema: m.Schema()},
		}
		if provisioner, ok := r.Provisioner(t); ok {
			p.Status.Experimental = provisioner.Experimental()
		}
		p.Name = t
		out = append(out, p)
	}
	return out
}

// Literal escapes s so that OpenTofu does not evaluate it as a template.
func Literal(s string) string {
	return strings.NewReplacer("${", "$${", "%{", "%%{").Replace(s)
}
