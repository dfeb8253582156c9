package allocate

import (
	"fmt"
	"strings"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
)

// groupPolicy is the install policy of a node group, from which those of its machines derive.
type groupPolicy struct {
	shared talos.InstallPolicy
	input  talos.ConfigInput
	// cache is keyed by a machine's own patches. Inside a transaction, only newly bound machines miss it.
	cache map[string]talos.MachinePolicy
}

func (p groupPolicy) of(s *cluster.Snapshot, m *cloud.Machine) talos.MachinePolicy {
	key := strings.Join(cloud.MachinePatches(s.Patches, m), "\x00")
	if _, ok := p.cache[key]; !ok {
		p.cache[key] = p.shared.WithPatches(p.input, p.input.MachinePatches(s.Patches, m))
	}
	return p.cache[key]
}

// machinePolicies returns the policies of the machines that have no configuration yet, by name.
func (p Policies) machinePolicies(s *cluster.Snapshot) map[string]talos.MachinePolicy {
	policies := map[string]talos.MachinePolicy{}
	for _, m := range s.Machines {
		group, known := p[cluster.GroupOf(m)]
		if known && m.Status.ConfigDigest == "" && s.Retained(m) && !cluster.Provisioned(m) {
			policies[m.Name] = group.of(s, m)
		}
	}
	return policies
}

// installProblems returns why patches keep machines from being installed, by machine name. The API
// cannot find these problems if a patch is stored before its machine is known.
func (p Policies) installProblems(s *cluster.Snapshot) map[string]string {
	policies := p.machinePolicies(s)
	if len(policies) == 0 {
		return nil
	}
	stray := cloud.StrayPatch(s.Patches, s.Groups, s.Machines)
	problems := map[string]string{}
	for name, policy := range policies {
		m := s.Machine(name)
		if !m.Status.Maintenance || s.Configured(m) || cloud.SettingsOf(m).Error != "" {
			continue
		}
		err := policy.Check(m)
		for _, other := range s.Machines {
			if err == nil && other != m && policy.Settings.Fixed != nil {
				err = policy.Settings.CheckDistinct(other, policies[other.Name].Settings)
			}
		}
		switch {
		case err != nil:
			problems[name] = fmt.Sprintf("its own patches cannot be used: %.1000s", err)
		case stray != nil:
			_, patch := cloud.SplitName(stray.Name)
			problems[name] = fmt.Sprintf("config patch %q may be meant for it, but its target %s matches no machine; correct or delete that patch",
				patch, stray.Spec.TargetMachine)
		default:
			problems[name] = policy.SettingsProblem(m.Status.Settings)
		}
	}
	return problems
}
