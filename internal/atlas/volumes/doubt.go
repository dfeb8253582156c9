package volumes

import (
	"fmt"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

// conditionUnverified is present while a volume that the database has not seen on a host may exist on one.
// It is stored, so that restarting the server does not end the doubt.
const conditionUnverified = "Unverified"

func setUnverified(s *atlasv1.VolumeStatus, unverified bool) {
	s.Conditions = slices.Clone(s.Conditions)
	if unverified {
		atlas.SetCondition(&s.Readiness, conditionUnverified, true, "AwaitingHosts", "the volume is not created until each host has reported")
	} else {
		atlas.RemoveCondition(&s.Readiness, conditionUnverified)
	}
}

// MarkRestored marks the volumes of a restored database that may have been created on a host since the
// backup. Call it before a server uses the database. It skips volumes that cannot be decoded.
func MarkRestored(tx store.Tx) error {
	all, err := tx.List(store.Query{Kind: atlas.Volumes.Kind.Name})
	if err != nil {
		return fmt.Errorf("list volumes: %w", err)
	}
	for _, object := range all.Objects {
		v, err := atlas.Volumes.Decode(object)
		if err != nil || v.Status.ID != "" {
			continue
		}
		setUnverified(&v.Status, true)
		if err := atlas.Volumes.Update(tx, v); err != nil {
			return fmt.Errorf("mark volume %s as restored: %w", v.Name, err)
		}
	}
	return nil
}

// gatherDoubt sets the facts that depend on all hosts, unless the volume is where the database has it.
func (r *run) gatherDoubt(view store.Reader, f *facts) error {
	s := &f.volume.Status
	if f.has(s.Host, metalv1.VolumeReady, metalv1.VolumeMigrating) {
		return nil
	}
	all, _, err := atlas.Hosts.List(view, store.Query{})
	if err != nil {
		return fmt.Errorf("list hosts: %w", err)
	}
	f.namesake = findNamesake(all, f.volume.Name)
	// In this order, a first report that arrives in between is not missed.
	unreported := r.unreported(all)
	reported := r.reported(r.id)
	for _, host := range all {
		_, responded := f.copies[host.Name]
		if !responded && reported[host.Name] != "" {
			f.doubt = unreachable(host.Name).message
			return nil
		}
	}
	if !f.volume.CreatedAt.Before(r.started) { // it cannot have come from a backup
		return nil
	}
	evidence, _, err := atlas.HostEvidence.List(view, store.Query{})
	if err != nil {
		return fmt.Errorf("list the evidence of unknown hosts: %w", err)
	}
	mayExist := s.State != atlasv1.VolumeUnallocated || len(reported) > 0 || atlas.IsTrue(s.Readiness, conditionUnverified)
	for _, e := range evidence {
		mayExist = mayExist || e.Status.Outdated
		if e.Status.Detached {
			f.doubt = fmt.Sprintf("the volumes of host %s are not known; %s", e.Name, differences.Hint(atlas.HostReference(e.Name)))
		}
	}
	if !mayExist {
		unreported = slices.DeleteFunc(unreported, r.knownToBeDown)
	}
	if len(unreported) > 0 {
		f.doubt = unreachable(unreported[0].Name).message
	}
	return nil
}

// knownToBeDown reports whether host was already down when the server started.
func (c *Controller) knownToBeDown(host *atlas.Host) bool {
	downSince := atlas.ReadyCondition(host.Status.Readiness).LastTransitionTime
	return !atlas.HostResponds(host) && host.CreatedAt.Before(c.started) && downSince.Before(c.started)
}
