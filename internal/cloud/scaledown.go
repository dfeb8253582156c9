package cloud

import (
	"encoding/json"
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// WithoutMachine returns the spec of g with one machine less, and without the address and the entry
// in spec.machines that refer to m. It reports false if g lists addresses and none refers to m, because
// the count then excludes m already. machines are those of the whole tenant.
func WithoutMachine(g *NodeGroup, m *Machine, machines []*Machine) (spec cloudv1.NodeGroupSpec, changed bool, err error) {
	others := slices.DeleteFunc(activeMembers(g, machines), func(other *Machine) bool { return other.Name == m.Name })
	members := append(others, m)
	spec = g.Spec
	if addresses := ListedAddresses(g); len(addresses) > 0 {
		listed := MatchAddresses(members, addresses)
		i := slices.IndexFunc(addresses, func(address string) bool { return listed[address] == m })
		if i < 0 {
			return spec, false, nil
		}
		if spec.ProviderConfig, err = withoutAddress(spec.ProviderConfig, addresses[i]); err != nil {
			return spec, false, err
		}
	}
	index, _ := matchEntries(spec.Machines, members)
	if i, ok := index[m.Name]; ok {
		spec.Machines = slices.Delete(slices.Clone(spec.Machines), i, i+1)
	}
	spec.Count--
	return spec, true, nil
}

// EntriesOf returns the entries in the spec.machines of g that refer to one of the given machines.
func EntriesOf(g *NodeGroup, machines []*Machine) (entries []cloudv1.MachineSettings) {
	_, unmatched := matchEntries(g.Spec.Machines, machines)
	for i, entry := range g.Spec.Machines {
		if !slices.Contains(unmatched, i) {
			entries = append(entries, entry)
		}
	}
	return entries
}

// ListsAddresses reports whether the provider config of g has a list of addresses, even an empty one.
func ListsAddresses(g *NodeGroup) bool {
	var config struct{ Addresses []string }
	hasList := json.Unmarshal(g.Spec.ProviderConfig, &config) == nil && config.Addresses != nil
	return hasList || len(ListedAddresses(g)) > 0
}

// SetListedAddresses makes g, whose provider config lists addresses, list and count the given ones.
func SetListedAddresses(g *NodeGroup, addresses []string) error {
	g.Spec.Count = len(addresses)
	if slices.Equal(addresses, ListedAddresses(g)) {
		return nil
	}
	var fields map[string]any
	if err := json.Unmarshal(g.Spec.ProviderConfig, &fields); err != nil {
		return fmt.Errorf("decode spec.providerConfig: %w", err)
	}
	delete(fields, "address")
	fields["addresses"] = append([]string{}, addresses...)
	config, err := json.Marshal(fields)
	g.Spec.ProviderConfig = config
	return err
}

// withoutAddress removes an address that a provider config lists. It keeps the spelling of the others.
func withoutAddress(config json.RawMessage, address string) (json.RawMessage, error) {
	var fields map[string]any
	if err := json.Unmarshal(config, &fields); err != nil {
		return nil, fmt.Errorf("decode spec.providerConfig: %w", err)
	}
	delete(fields, "address")
	if list, ok := fields["addresses"].([]any); ok {
		fields["addresses"] = slices.DeleteFunc(list, func(item any) bool {
			text, _ := item.(string)
			return SameAddress(text, address)
		})
	}
	return json.Marshal(fields)
}
