package volumes

import (
	"fmt"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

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
	expected, err := atlas.VolumeHosts(view, f.volume)
	if err != nil {
		return fmt.Errorf("find the hosts of volume %s: %w", f.volume.Name, err)
	}
	for _, host := range all {
		_, responded := f.copies[host.Name]
		// The report of a fenced host is ignored, so it would not show that a migration has brought the volume there.
		mayHaveMigrated := s.Move == nil && slices.Contains(expected, host.Name)
		if !responded && (reported[host.Name] != "" || mayHaveMigrated) {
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
	for _, e := range evidence {
		if e.Status.Detached {
			f.doubt = fmt.Sprintf("the volumes of host %s are not known; %s", e.Name, differences.Hint(atlas.HostReference(e.Name)))
		}
	}
	// That includes a host that the database has as down: it may have been up since.
	if len(unreported) > 0 {
		f.doubt = unreachable(unreported[0].Name).message
	}
	return nil
}
