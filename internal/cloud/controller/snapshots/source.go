package snapshots

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// source is the machine that a snapshot is taken from.
type source struct {
	machine *cloud.Machine
	// withoutQuorum selects the member's database file, because etcd may not be serving requests.
	withoutQuorum bool
}

func (s source) open(ctx context.Context, c *machineapi.Client) (io.Reader, error) {
	if !s.withoutQuorum {
		return c.EtcdSnapshot(ctx)
	}
	file, err := c.EtcdDatabase(ctx)
	if err != nil {
		return nil, err
	}
	return etcdarchive.FromDatabase(file), nil
}

// chooseSource returns a healthy member or, for a manual snapshot, the best survivor of a lost quorum.
// Automatic snapshots need a quorum, because a survivor may be outdated, and its copies would
// displace good snapshots.
func (r *Reconciler) chooseSource(ctx context.Context, c *cluster.Snapshot, s *cloud.EtcdSnapshot) (source, error) {
	etcd := disruption.QueryEtcd(ctx, r.Access, c.ControlPlane())
	if healthy := etcd.Healthy(); len(healthy) > 0 {
		// Each retry uses the next member, because one can be healthy and still fail to send a snapshot.
		entry, _ := r.retries.Load(s.UID)
		b, _ := entry.(backoff)
		return source{machine: healthy[b.failures%len(healthy)]}, nil
	}
	if s.Status.Trigger != cloudv1.TriggerManual {
		return source{}, errors.New("etcd has no healthy member")
	}
	var (
		survivors []survivor
		problems  []string
	)
	for _, report := range etcd.Reports {
		m := report.Machine
		if cluster.Disconnected(m) || m.Status.Maintenance {
			problems = append(problems, cluster.Describe(m)+": "+report.Problem)
			continue
		}
		candidate := survivor{machine: m, appliedIndex: report.AppliedIndex}
		err := r.Access.Call(ctx, m, func(c *machineapi.Client) (err error) {
			candidate.modified, err = c.EtcdDatabaseModified(ctx)
			return err
		})
		if err != nil {
			problems = append(problems, cluster.Describe(m)+": "+access.Cause(err))
			continue
		}
		survivors = append(survivors, candidate)
	}
	if len(survivors) == 0 {
		return source{}, fmt.Errorf("etcd has no healthy member, and no machine has a readable database: %s", cluster.Summarize(problems))
	}
	return source{machine: mostRecent(survivors), withoutQuorum: true}, nil
}

// survivor is a machine that has a database of an etcd without quorum.
type survivor struct {
	machine      *cloud.Machine
	appliedIndex uint64 // zero if its member does not respond
	modified     time.Time
}

// mostRecent returns the survivor that has the latest changes. The members' positions in the log
// are exact, but can be compared only if all are known. Otherwise the time of the last write decides.
func mostRecent(survivors []survivor) *cloud.Machine {
	allKnown := !slices.ContainsFunc(survivors, func(s survivor) bool { return s.appliedIndex == 0 })
	return slices.MaxFunc(survivors, func(a, b survivor) int {
		byIndex := cmp.Compare(a.appliedIndex, b.appliedIndex)
		if allKnown {
			return byIndex
		}
		return cmp.Or(a.modified.Compare(b.modified), byIndex)
	}).machine
}
