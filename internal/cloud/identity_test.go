package cloud

import (
	"encoding/json"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// listedMachine returns a member of the group w that was listed at one address and has moved to another.
func listedMachine(name, listed, current string) *Machine {
	m := &Machine{Spec: cloudv1.MachineSpec{ManagementAddress: listed}, Status: cloudv1.MachineStatus{ListedAddress: listed}}
	m.Name = name
	m.Labels = map[string]string{cloudv1.LabelNodeGroup: "w"}
	SetAddress(&m.Spec, current)
	return m
}

func TestMatchAddresses(t *testing.T) {
	const a, b, c = "10.0.0.1", "10.0.0.2", "10.0.0.3"
	swapped := []*Machine{listedMachine("one", a, b), listedMachine("two", b, a)}
	shifted := []*Machine{listedMachine("one", a, b), listedMachine("two", b, c)}
	for name, test := range map[string]struct {
		machines  []*Machine
		addresses []string
		want      []string // the machine of each address
	}{
		"swapped leases":               {swapped, []string{a, b}, []string{"one", "two"}},
		"one of them is unlisted":      {swapped, []string{a}, []string{"one"}},
		"shifted leases":               {shifted, []string{a, b}, []string{"one", "two"}},
		"the list follows the leases":  {shifted, []string{b, c}, []string{"one", "two"}},
		"a new address is its lease's": {shifted, []string{c}, []string{"two"}},
	} {
		got := MatchAddresses(test.machines, test.addresses)
		for i, address := range test.addresses {
			if got[address] == nil || got[address].Name != test.want[i] {
				t.Errorf("%s: %s refers to %+v, want %s", name, address, got[address], test.want[i])
			}
		}
	}
}

func TestAmbiguousUnlistingIsRefused(t *testing.T) {
	const a, b = "10.0.0.1", "10.0.0.2"
	group := func(entries []string, addresses ...string) *NodeGroup {
		g := &NodeGroup{}
		g.Name = SubName("prod", "w")
		g.Spec.ProviderConfig, _ = json.Marshal(map[string]any{"addresses": addresses})
		for _, match := range entries {
			g.Spec.Machines = append(g.Spec.Machines, cloudv1.MachineSettings{Match: match})
		}
		return g
	}
	for name, test := range map[string]struct {
		swapped, annotated bool
		before, after      []string // the entries of spec.machines
		refused            bool
	}{
		"no machine has moved":               {},
		"leases were swapped":                {swapped: true, refused: true},
		"the machine is annotated":           {swapped: true, annotated: true},
		"its entry is removed too":           {swapped: true, before: []string{a, b}, after: []string{a}},
		"its entry remains":                  {swapped: true, before: []string{a, b}, after: []string{a, b}, refused: true},
		"another machine's entry is removed": {before: []string{a, b}, after: []string{b}, refused: true},
	} {
		keep, drop := listedMachine("keep", a, a), listedMachine("drop", b, b)
		if test.swapped {
			keep, drop = listedMachine("keep", a, b), listedMachine("drop", b, a)
		}
		if test.annotated {
			drop.Annotations = map[string]string{cloudv1.AnnotationDeleteMachine: "true"}
		}
		machines := []*Machine{keep, drop}
		for i, match := range test.before {
			machines[i].Status.Settings = &cloudv1.ResolvedSettings{Entry: cloudv1.MachineSettings{Match: match}}
		}
		change := NodeGroupChange{Old: group(test.before, a, b), New: group(test.after, a), Machines: machines}
		errs := change.validateUnlisting(field.NewPath("addresses"))
		refused := len(errs) > 0 && strings.Contains(errs[0].Detail, "wipe machine drop")
		if refused != test.refused || (len(errs) > 0) != refused {
			t.Errorf("%s: errors = %v, want a refusal: %t", name, errs, test.refused)
		}
	}
}
