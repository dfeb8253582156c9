package cluster

import (
	"cmp"
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
)

// Consequence describes an effect on a bound machine. why completes a sentence about the machine.
func Consequence(m *cloud.Machine, effect meta.Effect, why string) meta.Consequence {
	return meta.Consequence{
		Effect: effect, Kind: "Machine", Parent: m.Labels[cloudv1.LabelTenant], Name: m.Name, DisplayName: cloud.DisplayName(m),
		Message: fmt.Sprintf("%s at %s %s", cmp.Or(NodeName(m), "the machine"), m.Spec.ManagementAddress, why),
	}
}

// InstanceConsequence describes an effect on a provider's instance that is not a bound machine. name is
// its slot or hostname.
func InstanceConsequence(t *cloud.Tenant, name string, effect meta.Effect, message string) meta.Consequence {
	return meta.Consequence{Effect: effect, Kind: "Instance", Parent: t.Name, Name: name, Message: message}
}

// Consequences lists what happens to machines: those in leaving are wiped, and the others reboot if
// reboots has a reason under their name.
func Consequences(machines, leaving []*cloud.Machine, reboots map[string]string) (list []meta.Consequence) {
	for _, m := range machines {
		switch {
		case slices.Contains(leaving, m):
			list = append(list, Consequence(m, meta.EffectWipe, "leaves the tenant, and its data is erased"))
		case reboots[m.Name] != "":
			list = append(list, Consequence(m, meta.EffectReboot, reboots[m.Name]))
		}
	}
	return list
}
