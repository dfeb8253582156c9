package addons

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon/source"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// progressDeadline is how long a change may take before it counts as failed.
const progressDeadline = 10 * time.Minute

// finalError is a problem that waiting does not solve.
type finalError struct{ error }

func isFinal(err error) bool { return errors.As(err, new(finalError)) }

// pass is one reconcile of a tenant's add-ons.
type pass struct {
	*session
	loader        *source.Loader
	timing        cluster.Timing
	logger        *slog.Logger
	manager       string
	checkWritable func() error
	failures      loadFailures

	machines          []*cloud.Machine
	runningContainers func(context.Context, *cloud.Machine) (machineapi.Containers, error)
	// confirmed holds the add-ons for which the status of a workload can be trusted without a look at its pods.
	confirmed map[string]bool
	// restored is true if the tenant's etcd has ever been restored from a snapshot.
	restored bool
	// machineErrors holds the result of runningContainers for each machine that has been asked, by name.
	machineErrors map[string]error
	// allPodsError is the result of confirmAllPods, which lists the pods at most once in a pass.
	allPodsError error
	// inSpec holds the names in spec.addons. The plugins and the server's own add-ons are not among them.
	inSpec map[string]bool
	// hasOperators is true if any add-on involves an operator.
	hasOperators bool

	// owners holds the objects of the desired add-ons.
	owners map[objectKey]owner
	// unserved holds the desired objects whose kinds the cluster does not serve. Its keys omit the namespace,
	// because the scope of those kinds is unknown.
	unserved map[objectKey]bool
	// unknown names an add-on whose objects may be missing from owners, or is empty.
	unknown string
}

type owner struct{ addon, digest string }

// progress is how far one add-on got in a pass.
type progress struct {
	name string
	// release is nil unless it matches the spec.
	release *release
	// waiting says what remains to be applied, if anything.
	waiting string
	// warning does not affect the add-on's state.
	warning string
	err     error
	pruned  pruning
}

// run applies all add-ons before it deletes anything, because objects can move between them. A problem
// of one add-on does not keep the others from being applied.
func (p *pass) run(ctx context.Context, desired []cloudv1.Addon) (statuses []cloudv1.AddonStatus, _ error) {
	p.expire(false)
	if err := p.loadReleases(ctx); err != nil {
		return nil, err
	}
	p.hasOperators = slices.ContainsFunc(slices.Collect(maps.Values(p.releases)), p.involvesOperator)
	unwanted := func(name string) bool {
		return !slices.ContainsFunc(desired, func(a cloudv1.Addon) bool { return a.Name == name })
	}
	maps.DeleteFunc(p.failures, func(name string, _ loadFailure) bool { return unwanted(name) })
	maps.DeleteFunc(p.healthySince, func(name string, _ time.Time) bool { return unwanted(name) })
	maps.DeleteFunc(p.settled, func(name string, _ bool) bool { return unwanted(name) })
	var all []progress
	for _, a := range desired {
		all = append(all, p.install(ctx, a))
	}
	for _, name := range slices.Sorted(maps.Keys(p.releases)) {
		r := p.releases[name]
		if unwanted(name) && r.Manager == p.manager {
			all = append(all, p.beginRemoval(ctx, r))
		}
	}
	for _, a := range all {
		if a.release != nil {
			a.pruned = p.prune(ctx, a.release)
		}
		status := a.status(time.Now())
		if a.name == cloud.CSILocalPath && a.release != nil && status.State != cloudv1.AddonHealthy {
			status.Unused = p.hasNoVolumes(ctx, a.release)
		}
		if r := p.releases[a.name]; r != nil {
			status.Version = shorten(r.Version)
		}
		if status.State != cloudv1.AddonRemoved || len(status.Kept) > 0 {
			statuses = append(statuses, status)
		}
	}
	return statuses, nil
}

func (a progress) status(now time.Time) cloudv1.AddonStatus {
	const maxKept = 20
	s := cloudv1.AddonStatus{Name: a.name, State: cloudv1.AddonProgressing, Kept: a.pruned.kept[:min(len(a.pruned.kept), maxKept)]}
	parts := []string{errorText(a.err), a.waiting, errorText(a.pruned.err), a.pruned.waiting, a.warning}
	s.Message = shorten(strings.Join(slices.DeleteFunc(parts, func(part string) bool { return part == "" }), "; "))
	working := a.err == nil && a.waiting == ""
	done := working && a.pruned.err == nil && a.pruned.waiting == ""
	switch {
	case isFinal(a.err) || isFinal(a.pruned.err):
		s.State = cloudv1.AddonFailed
	case a.release == nil || errors.Is(a.err, errSettling):
	case done && a.release.removing():
		s.State = cloudv1.AddonRemoved
	case done:
		s.State = cloudv1.AddonHealthy
	case a.release.WasHealthy && !working:
		s.State = cloudv1.AddonDegraded
	case now.Sub(a.release.StartedAt) > progressDeadline:
		s.State = cloudv1.AddonFailed
	}
	return s
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}
