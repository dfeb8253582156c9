package provider

import (
	"encoding/json"
	"fmt"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// Metal is the provider class for existing machines in Talos maintenance mode.
type Metal struct{}

type metalConfig struct {
	Address   string   `json:"address,omitempty" doc:"Talos API address of the group's only machine: host or host:port (default port 50000)"`
	Addresses []string `json:"addresses,omitempty" doc:"Distinct Talos API addresses, one for each machine in the group"`
	Selector  string   `json:"selector,omitempty" doc:"Label selector for the unassigned machines to allocate; empty matches all"`
}

var metalSchema = func() schema {
	s := newSchema[metalConfig]("metal",
		"Existing machines in Talos maintenance mode. If neither address nor addresses is set, unassigned machines are allocated.")
	// This only documents the rule. Validate enforces it, after normalizing the addresses.
	s.def.Properties["addresses"].Extensions = map[string]any{"uniqueItems": true}
	return s
}()

// Type implements Module.
func (Metal) Type() string { return "metal" }

// Schema implements Module.
func (Metal) Schema() json.RawMessage { return metalSchema.Schema() }

// Mappings implements Module.
func (Metal) Mappings() []cloudv1.Mapping {
	return []cloudv1.Mapping{{TFType: "talos_machine_configuration_apply", Resource: "Machine"}}
}

// Validate implements Module.
func (Metal) Validate(config json.RawMessage, count int, at *field.Path) field.ErrorList {
	errs := metalSchema.Validate(config, count, at)
	var c metalConfig
	if len(errs) > 0 || metalSchema.decode(config, &c) != nil {
		return errs
	}
	switch {
	case c.Address != "" && c.Addresses != nil:
		errs = append(errs, field.Forbidden(at.Child("addresses"), "address and addresses are mutually exclusive"))
	case c.Selector != "" && (c.Address != "" || c.Addresses != nil):
		errs = append(errs, field.Forbidden(at.Child("selector"), "cannot be combined with address or addresses"))
	}
	if c.Address != "" {
		if _, err := cloudv1.ParseMachineAddress(c.Address); err != nil {
			errs = append(errs, field.Invalid(at.Child("address"), c.Address, err.Error()))
		}
		if count > 1 {
			errs = append(errs, field.Invalid(at.Child("address"), c.Address, fmt.Sprintf(
				"specifies one machine, but count is %d: use addresses, or omit it to allocate unassigned machines", count)))
		}
	}
	if c.Addresses != nil && len(c.Addresses) != count {
		errs = append(errs, field.Invalid(at.Child("addresses"), len(c.Addresses), fmt.Sprintf("length must equal count (%d)", count)))
	}
	seen := map[cloudv1.MachineAddress]bool{}
	for i, s := range c.Addresses {
		a, err := cloudv1.ParseMachineAddress(s)
		switch {
		case err != nil:
			errs = append(errs, field.Invalid(at.Child("addresses").Index(i), s, err.Error()))
		case seen[a]:
			errs = append(errs, field.Duplicate(at.Child("addresses").Index(i), s))
		}
		seen[a] = true
	}
	if _, err := labels.Parse(c.Selector); err != nil {
		errs = append(errs, field.Invalid(at.Child("selector"), c.Selector, "must be a label selector: "+err.Error()))
	}
	return errs
}

// Claim implements Module.
func (Metal) Claim(config json.RawMessage) (Claim, error) {
	var c metalConfig
	if err := metalSchema.decode(config, &c); err != nil {
		return Claim{}, err
	}
	if c.Address != "" {
		return Claim{Addresses: []string{c.Address}}, nil
	}
	if c.Addresses != nil {
		return Claim{Addresses: c.Addresses}, nil
	}
	sel, err := labels.Parse(c.Selector)
	if err != nil {
		return Claim{}, fmt.Errorf("providerConfig.selector is not a label selector: %w", err)
	}
	return Claim{Selector: sel}, nil
}

// Render implements Module.
func (Metal) Render(g Group) (Fragment, error) {
	f := Fragment{Nodes: make(map[string]Node, len(g.Slots))}
	for _, s := range g.Slots {
		a, err := cloudv1.ParseMachineAddress(s.Address)
		if err != nil {
			return Fragment{}, fmt.Errorf("address %q of the machine in slot %s: %w", s.Address, s.Key, err)
		}
		f.Nodes[s.Key] = Node{Node: a.Host, Endpoint: endpoint(a)}
	}
	return f, nil
}

// endpoint formats an address, omitting the default Talos port.
func endpoint(a cloudv1.MachineAddress) string {
	if a.Port == cloudv1.DefaultTalosPort {
		return a.Host
	}
	return a.String()
}
