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
type Policies map[string]talos.InstallPolicy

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
			p[name] = policy
		}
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
	next := policy.Choose(m)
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
	for _, g := range s.Groups {
		for name, r := range cloud.ResolveSettings(s.Tenant, g, s.Machines) {
			m := s.Machine(name)
			if problem := p[cluster.GroupName(g)].SettingsProblem(r.Settings); problem != "" && m.Status.Maintenance && !s.Configured(m) {
				r.Settings.Error = problem
			}
			if !reflect.DeepEqual(r.Settings, m.Status.Settings) {
				changed[name] = r.Settings
			}
		}
	}
	return changed
}

// WithSettings returns a copy of s whose machines have the settings that Run would give them.
func WithSettings(s *cluster.Snapshot) *cluster.Snapshot {
	changed := Policies{}.changedSettings(s) // Policies concern only machines that are not installed yet.
	next := *s
	next.Machines = slices.Clone(s.Machines)
	for i, m := range s.Machines {
		if settings, ok := changed[m.Name]; ok {
			next.Machines[i] = new(*m)
			next.Machines[i].Status.Settings = settings
		}
	}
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
