package allocate

import (
	"reflect"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
)

// Policies holds the install policies of the node groups that may have machines to install. They
// are too slow to compute inside a transaction.
type Policies map[string]groupPolicy

// PoliciesOf computes the policies that Needed and Run require for s. It omits groups whose patches
// are invalid; later steps report those.
func PoliciesOf(s *cluster.Snapshot) Policies {
	p := Policies{}
	for _, g := range s.Groups {
		name := cluster.GroupName(g)
		unconfigured := slices.ContainsFunc(s.Members(name), func(m *cloud.Machine) bool { return m.Status.ConfigDigest == "" || !s.Retained(m) })
		if !unconfigured && len(s.Members(name)) == g.Spec.Count {
			continue
		}
		if policy, err := talos.InstallPolicyOf(s.Tenant, s.Patches, g); err == nil {
			p[name] = groupPolicy{policy, talos.InputOf(s.Tenant, s.Patches, g), map[string]talos.MachinePolicy{}}
		}
	}
	if len(p) > 0 {
		p.machinePolicies(WithSettings(s)) // Fill the caches before the transaction.
	}
	return p
}

// nextInstall returns how to install Talos on m, or nil if that is unchanged. The choice is final
// once the machine has a configuration.
func (p Policies) nextInstall(s *cluster.Snapshot, m *cloud.Machine) *cloudv1.Install {
	policy, known := p[cluster.GroupOf(m)]
	neverConfigured := m.Status.ConfigDigest == "" && !s.Configured(m)
	awaitsInstall := m.Status.Connected && (m.Status.Maintenance || neverConfigured)
	if !known || !awaitsInstall || cluster.Provisioned(m) || !s.Retained(m) {
		return nil
	}
	next := policy.of(s, m).Choose(m)
	old := m.Status.Install
	alreadyChosen := old != nil && old.Error == ""
	if s.Configured(m) || alreadyChosen {
		// The machine may have been sent its configuration, and Talos cannot change a volume's encryption.
		next.Encrypted = old != nil && old.Encrypted
	}
	if old != nil && *old == next {
		return nil
	}
	return &next
}

func (a *allocation) chooseInstalls() error {
	for _, m := range a.Machines {
		if next := a.policies.nextInstall(a.Snapshot, m); next != nil {
			m.Status.Install = next
			if err := cloud.Machines.Update(a.tx, m); err != nil {
				return err
			}
		}
	}
	return nil
}

// changedSettings returns the settings that differ from the stored ones, by machine name.
func (p Policies) changedSettings(s *cluster.Snapshot) map[string]*cloudv1.ResolvedSettings {
	changed := map[string]*cloudv1.ResolvedSettings{}
	next := WithSettings(s)
	problems := p.installProblems(next)
	for i, m := range next.Machines {
		settings := m.Status.Settings
		if problem := problems[m.Name]; problem != "" {
			settings = new(cloud.SettingsOf(m))
			settings.Error = problem
		}
		if !reflect.DeepEqual(settings, s.Machines[i].Status.Settings) {
			changed[m.Name] = settings
		}
	}
	return changed
}

// WithSettings returns a copy of s whose machines have the settings that Run would give them.
func WithSettings(s *cluster.Snapshot) *cluster.Snapshot {
	next := *s
	next.Machines = cloud.WithResolvedSettings(s.Tenant, s.Groups, s.Machines)
	return &next
}

func (a *allocation) resolveSettings() error {
	changed := a.policies.changedSettings(a.Snapshot)
	for _, m := range a.Machines {
		if next, ok := changed[m.Name]; ok {
			m.Status.Settings = next
			if err := cloud.Machines.Update(a.tx, m); err != nil {
				return err
			}
		}
	}
	return nil
}
