package restore

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// member is an observation of a control-plane machine that may hold etcd data.
type member struct {
	machine *cloud.Machine
	// atEndpoint is true if the other machines look for etcd on this one.
	atEndpoint bool
	// problem says why the machine could not be observed. The following fields are then unset.
	problem string
	bootID  string
	healthy bool // its etcd member has quorum
	machineapi.EtcdFiles
}

// decision is the next step of a restore. At most one field is set.
type decision struct {
	done    bool
	wait    string
	wipe    []*cloud.Machine
	recover *member
}

// decide returns the next step of a restore, given the last attempt to start etcd from the snapshot.
// It starts etcd only while every member is observed to have no data. Otherwise, old members that
// kept their data could form a second cluster.
func decide(members []*member, last cloudv1.EtcdRecovery, now time.Time, timeout time.Duration) decision {
	ranLastAttempt := func(m *member) bool { return m.machine.Name == last.Machine }
	if m := cluster.Find(members, ranLastAttempt); m != nil && m.problem == "" {
		restored := m.Data && !m.Upload
		underWay := m.bootID == last.BootID && (last.Accepted || m.Data)
		switch {
		case restored && m.healthy:
			return decision{done: true}
		case restored:
			// The cluster may have been in use since, so it is never wiped again.
			return decision{wait: fmt.Sprintf("waiting for etcd to start on %s; if it does not, check talosctl service etcd, or delete this restore and request another",
				cluster.Describe(m.machine))}
		case underWay && now.Sub(last.UploadedAt) < timeout:
			return decision{wait: "waiting for " + cluster.Describe(m.machine) + " to pull etcd and load the snapshot"}
		}
	}
	var (
		d        decision
		problems []string
	)
	for _, m := range members {
		if m.problem != "" {
			problems = append(problems, cluster.Describe(m.machine)+" "+m.problem)
		} else if m.Data {
			d.wipe = append(d.wipe, m.machine)
		}
	}
	switch {
	case len(members) == 0:
		return decision{wait: "waiting for a control-plane machine; register one, or add it to the control-plane node group"}
	case len(problems) > 0:
		return decision{wait: "waiting for every control-plane machine: " + cluster.Summarize(problems)}
	case len(d.wipe) == 0:
		// Prefer the machine of the last attempt. It may still act on that request, so choosing
		// another could create two clusters.
		atEndpoint := func(m *member) bool { return m.atEndpoint }
		d.recover = cmp.Or(cluster.Find(members, ranLastAttempt), cluster.Find(members, atEndpoint), members[0])
	}
	return d
}

// mayHoldData reports whether m may have been configured, and its removal is not complete.
func mayHoldData(s *cluster.Snapshot, m *cloud.Machine) bool {
	slot := cluster.Slot(m)
	mayBeConfigured := s.InState(m) || slices.Contains(s.Apply.DirtySlots, slot)
	removed := cluster.Forced(m) || s.Departed(m) || s.Removals.Destroyable(slot)
	return mayBeConfigured && !removed
}
