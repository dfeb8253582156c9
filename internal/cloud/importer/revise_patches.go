package importer

import (
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
)

// reproduce adds the patches from which r.Machines get the configurations that they run. all are the
// machines of the revised tenant.
func (r *Revision) reproduce(all []*cloud.Machine) error {
	resolved := allocate.WithSettings(r.snapshot(all))
	if r.Tenant.Status.Scheduling == cloudv1.SchedulingWorkers && resolved.Desired(cloudv1.RoleWorker) == 0 {
		r.Tenant.Status.Scheduling = cloudv1.SchedulingAll // The patches must build on what the controller will decide.
	}
	for _, m := range r.Machines {
		m.Status.Settings = resolved.Machine(m.Name).Status.Settings
		m.Status.RequestedTalos = talosVersionOf(r.Tenant, m.group)
		have, err := r.current(m)
		if err != nil {
			return err
		}
		r.followVersion(m, have)
		// "talosctl upgrade" leaves the old installer in the configuration, which a patch must not pin.
		const installer = "machine.install.image"
		if image, _ := talos.AtVersion(m.wanted.text(installer), m.Status.RequestedTalos); image == have.text(installer) {
			m.wanted = m.wanted.with(installer, image)
		}
		if r.cluster != nil {
			const endpoint = "cluster.controlPlane.endpoint"
			m.wanted = m.wanted.with(endpoint, have.text(endpoint))
		}
	}
	prefix := r.nextPatchPrefix()
	if r.cluster != nil {
		for _, role := range []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker} {
			if err := r.addSharedPatches(prefix+string(role), role); err != nil {
				return err
			}
		}
	}
	for i, m := range r.Machines {
		if err := r.finish(m, fmt.Sprintf("%smachine-%d", prefix, i)); err != nil {
			return err
		}
	}
	return nil
}

// current returns the configuration that m gets from the objects as they are so far.
func (r *Revision) current(m *Machine) (tree, error) {
	policy, err := talos.InstallPolicyOf(r.Tenant, r.Patches, m.group)
	if err != nil {
		return nil, cloud.Refusedf("cannot reproduce the configuration of %s: %v", m.node, err)
	}
	_, have, err := r.generateFor(m.group, policy, m.Machine)
	return have, err
}

// addSharedPatches patches a role with the changes that all of its machines need, so that machines
// that are added later get them too.
func (r *Revision) addSharedPatches(prefix string, role cloudv1.Role) error {
	machines := cluster.Filter(r.Machines, func(m *Machine) bool { return m.node.Role == role })
	if len(machines) == 0 {
		return nil
	}
	var removes, sets []tree
	for _, m := range machines {
		have, err := r.current(m)
		if err != nil {
			return err
		}
		remove, set := edits(have, m.wanted)
		removes = append(removes, remove)
		sets = append(sets, set)
	}
	before := r.Patches
	if _, err := r.addEdits(prefix, cloudv1.ConfigPatchSpec{TargetRole: role}, shared(nil, removes), shared(nil, sets)); err != nil {
		return err
	}
	futureGroup := newGroup(r.Tenant, "", role)
	breaksGroup := slices.ContainsFunc(append(slices.Clone(r.Groups), futureGroup), func(g *cloud.NodeGroup) bool {
		_, _, err := r.generate(g, nil)
		return err != nil
	})
	breaksMachine := slices.ContainsFunc(machines, func(m *Machine) bool {
		_, err := r.current(m)
		return err != nil
	})
	if breaksGroup || breaksMachine {
		r.Patches = before // The changes depend on later patches, so each machine gets its own.
	}
	return nil
}

// nextPatchPrefix returns a prefix that sorts after those of earlier revisions.
func (r *Revision) nextPatchPrefix() string {
	last := 0
	for _, p := range r.Patches {
		var number int
		_, name := cloud.SplitName(p.Name)
		if _, err := fmt.Sscanf(name, observedPatchPrefix+"%d", &number); err == nil {
			last = max(last, number)
		}
	}
	return fmt.Sprintf("%s%03d-", observedPatchPrefix, last+1)
}
