// Package join gets machines into their cluster based on what they report, because an accepted
// request can be lost: a machine forgets its configuration if the power fails before it is
// installed, and a bootstrap request if it reboots before etcd has started.
//
// Inputs: a snapshot, each group's desired configuration, and live observations of etcd.
//
// Outputs: bootstrap requests; configurations sent to machines that have lost theirs, after the
// removal of their former etcd members; the bootstrap record; the Joining condition.
package join

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
)

// Joiner bootstraps etcd and reconfigures machines. All exported fields are required.
type Joiner struct {
	Store  store.Store
	Access *access.Cache
	Logger *slog.Logger
	Timing cluster.Timing
	// Started is when the controllers started. Earlier machine objects may come from a backup.
	Started time.Time

	// tenants maps tenant names to their *attempts. It need not be durable, because it only spaces
	// out requests that are safe to repeat.
	tenants sync.Map
}

type attempts struct {
	bootstrap attempt
	configure map[string]*attempt // by machine UID
}

type attempt struct {
	since  time.Time // when the need was first seen
	next   time.Time // when to send the request again
	sent   int
	bootID string // of the boot that accepted the request
	err    error  // of the last request
}

// Forget drops what is remembered about a tenant.
func (j *Joiner) Forget(tenant string) { j.tenants.Delete(tenant) }

// Step sends the requests that are due, and returns the resulting snapshot. Calls for one tenant
// must not overlap.
func (j *Joiner) Step(ctx context.Context, s *cluster.Snapshot) (*cluster.Snapshot, cluster.Result, error) {
	var (
		waits []string
		after time.Duration
	)
	if len(s.Machines) == 0 {
		j.Forget(s.Tenant.Name)
		return s, joining("", 0), nil
	}
	s, err := j.adoptUnrecorded(ctx, s)
	if err != nil {
		return nil, cluster.Result{}, err
	}
	entry, _ := j.tenants.LoadOrStore(s.Tenant.Name, &attempts{configure: map[string]*attempt{}})
	a := entry.(*attempts)
	if s.Bootstrap.Done || s.Restore != nil || !slices.ContainsFunc(s.Machines, runsControlPlane) {
		a.bootstrap = attempt{}
	} else if j.bootstrap(ctx, s, &a.bootstrap) {
		if s, err = j.recordBootstrap(ctx, s); err != nil {
			return nil, cluster.Result{}, err
		}
	} else if waited := time.Since(a.bootstrap.since); waited >= j.Timing.UnreachableAfter {
		waits = append(waits, describeBootstrap(s, a.bootstrap))
		after = j.Timing.ProbeInterval
	} else {
		// Poll quickly at first, and less often as the wait grows.
		after = min(max(j.Timing.FastProbeInterval/4, waited/4), j.Timing.ProbeInterval)
	}
	for _, m := range s.Machines {
		switch {
		case m.Status.Role != "" || !s.Retained(m):
			delete(a.configure, m.UID)
		case s.Apply.Run == nil && lostConfig(s, m):
			if a.configure[m.UID] == nil {
				// A machine that has just accepted its configuration is in maintenance mode for a moment.
				a.configure[m.UID] = &attempt{next: time.Now().Add(j.Timing.Settle)}
			}
			try := a.configure[m.UID]
			if wait := j.reconfigure(ctx, s, m, try); wait != "" {
				waits = append(waits, cluster.Describe(m)+" "+wait)
			}
			after = reconcile.Sooner(after, max(cluster.Immediately, time.Until(try.next)))
		}
	}
	return s, joining(strings.Join(waits, "; "), after), ctx.Err()
}

func joining(message string, after time.Duration) cluster.Result {
	return cluster.Result{Conditions: []meta.Condition{cluster.Abnormal(cloudv1.ConditionJoining, "NotJoined", message, "AllJoined")}, After: after}
}

// lostConfig reports whether m was configured but is back in maintenance mode. Provisioned machines
// are excluded, because they read their configuration from user data.
func lostConfig(s *cluster.Snapshot, m *cloud.Machine) bool {
	return s.Configured(m) && m.Status.Connected && m.Status.Maintenance && !cluster.Provisioned(m)
}

func runsControlPlane(m *cloud.Machine) bool {
	return cluster.IsControlPlane(m) && m.Status.Role == cloudv1.RoleControlPlane
}

// bootstrap reports whether etcd has ever had a member. If not, it asks the chosen machine to become
// the first member. It never asks another machine while the chosen one is bound, because that could
// create a second cluster.
func (j *Joiner) bootstrap(ctx context.Context, s *cluster.Snapshot, try *attempt) (formed bool) {
	if try.since.IsZero() {
		try.since = time.Now()
	}
	machines := cluster.Filter(s.Machines, runsControlPlane)
	etcd := disruption.QueryEtcd(ctx, j.Access, machines)
	if slices.ContainsFunc(s.ControlPlane(), func(m *cloud.Machine) bool { return etcd.MemberID(m) != "" }) {
		return true
	}
	m := s.At(s.Bootstrap.Slot)
	if m == nil || !runsControlPlane(m) || !s.Retained(m) || !m.Status.Connected {
		return false
	}
	// Repeating the request within one boot restarts etcd, and with it the pull of its image.
	if m.Status.BootID == try.bootID && time.Now().Before(try.next) {
		return false
	}
	if other := cluster.Find(machines, cluster.Disconnected); other != nil && try.sent > 0 {
		try.err = fmt.Errorf("%s is unreachable and may have joined; recover or delete it", cluster.Describe(other))
		return false
	}
	try.err = j.Access.Call(ctx, m, func(c *machineapi.Client) (err error) {
		formed, err = c.Bootstrap(ctx)
		return err
	})
	if try.err == nil && !formed {
		j.Logger.InfoContext(ctx, "bootstrapping etcd", "tenant", s.Tenant.Name, "machine", m.Name)
		try.sent++
		try.bootID = m.Status.BootID
		try.next = time.Now().Add(j.Timing.MachineTimeout)
	}
	return formed
}

func describeBootstrap(s *cluster.Snapshot, try attempt) string {
	m := s.At(s.Bootstrap.Slot)
	switch {
	case m == nil:
		return s.DescribeEndpointWait()
	case !runsControlPlane(m) || !m.Status.Connected:
		return fmt.Sprintf("waiting to bootstrap etcd on %s; recover the machine, or delete it to use another; %s",
			cluster.Describe(m), cluster.ForceRemedy(m))
	case try.err != nil:
		return fmt.Sprintf("cannot bootstrap etcd on %s: %s", cluster.Describe(m), access.Cause(try.err))
	}
	return fmt.Sprintf("%s accepted the bootstrap request, but etcd has not started; check talosctl service etcd, and that the machine can pull its image",
		cluster.Describe(m))
}

func (j *Joiner) recordBootstrap(ctx context.Context, s *cluster.Snapshot) (*cluster.Snapshot, error) {
	err := cluster.Update(ctx, j.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		return MarkBootstrapped(tx, current.Tenant.UID)
	})
	if err != nil {
		return nil, err
	}
	return cluster.Load(ctx, j.Store, s.Tenant.Name)
}

// adoptUnrecorded adopts the members that the OpenTofu state lacks, because a run was killed or the
// database was restored. Otherwise the next apply would treat them as new, and change them without the
// drains, limits and checks of a rollout. It returns the resulting snapshot.
func (j *Joiner) adoptUnrecorded(ctx context.Context, s *cluster.Snapshot) (*cluster.Snapshot, error) {
	if len(unrecorded(s, j.Started)) == 0 {
		return s, nil
	}
	err := cluster.Update(ctx, j.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		for _, m := range unrecorded(current, j.Started) {
			if err := Adopt(tx, current.Tenant.UID, cluster.Slot(m)); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("adopt the members that the state lacks: %w", err)
	}
	return cluster.Load(ctx, j.Store, s.Tenant.Name)
}

// unrecorded returns the machines that run the cluster's configuration, although no apply has recorded that.
func unrecorded(s *cluster.Snapshot, started time.Time) []*cloud.Machine {
	if !s.Bootstrap.Done || s.Apply.Run != nil {
		return nil
	}
	return cluster.Filter(s.Machines, func(m *cloud.Machine) bool {
		// A new instance starts from its user data, and is left to the apply that follows. One that
		// predates this process may have been in use for long.
		newInstance := cluster.Provisioned(m) && !m.CreatedAt.Before(started)
		starting := m.Status.Stage == cloudv1.StageConfiguring && !newInstance
		running := m.Status.Connected && m.Status.ConfigDigest != "" && (m.Status.Ready || starting)
		return running && !s.Configured(m) && s.Retained(m)
	})
}

// reconfigure sends m its configuration if that is due. It returns a problem to report, or "".
func (j *Joiner) reconfigure(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine, try *attempt) string {
	if !time.Now().Before(try.next) {
		try.err = j.configure(ctx, s, m)
		if try.err != nil {
			try.next = time.Now().Add(j.Timing.Settle)
		} else {
			j.Logger.InfoContext(ctx, "reconfiguring machine found in maintenance mode", "tenant", s.Tenant.Name, "machine", m.Name)
			try.sent++
			try.next = time.Now().Add(retry.Delay(try.sent, j.Timing.ChangeRetry, j.Timing.MachineTimeout))
		}
	}
	switch {
	case try.err != nil:
		return "is in maintenance mode and cannot be reconfigured: " + access.Cause(try.err)
	case try.sent > 1:
		return fmt.Sprintf("has returned to maintenance mode after accepting its configuration %d times; "+
			"check its console for a failed installation, and that it boots from its disk", try.sent)
	case try.sent == 1:
		return "had lost its configuration and is being reconfigured"
	}
	return ""
}

func (j *Joiner) configure(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) error {
	byGroup, err := j.Access.DesiredByGroup(ctx, s)
	if err != nil {
		return fmt.Errorf("generate the tenant's configurations: %w", err)
	}
	patched := s.WithPatches(access.JoinPatches(s, byGroup))
	g := patched.Group(cluster.GroupOf(m))
	if g == nil {
		return errors.New("its node group no longer exists")
	}
	desired, err := j.Access.Desired(ctx, s.Tenant, patched.Patches, g)
	if err != nil {
		return err
	}
	config, err := desired.GenerateFor(m)
	if err != nil {
		return err
	}
	return j.Access.CallMaintenance(ctx, m, func(c *machineapi.Client) error {
		if cluster.IsControlPlane(m) && s.Bootstrap.Done {
			if err := j.removeFormerMember(ctx, s, m); err != nil {
				return err
			}
		}
		err := c.Install(ctx, config)
		if e, ok := errors.AsType[*machineapi.Error](err); ok {
			e.Message = talos.NewRedactor(config).Redact(e.Message)
		}
		return err
	})
}

// removeFormerMember removes the etcd member whose data m has lost. Otherwise m would join as a new
// member, and the old one would count against the quorum forever.
func (j *Joiner) removeFormerMember(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) error {
	if !slices.ContainsFunc(s.Machines, runsControlPlane) || cloud.DiscardsEtcd(s.Restore) {
		return nil // No member is left. The machine must be configured to restore a snapshot.
	}
	if blocker := disruption.Blocker(s, m, disruption.Remove); blocker != "" {
		return errors.New(blocker)
	}
	return disruption.QueryEtcd(ctx, j.Access, s.ControlPlane()).RemoveMember(ctx, j.Access, m)
}
