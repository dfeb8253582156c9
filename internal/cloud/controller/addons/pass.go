package addons

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/url"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/addon/source"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// progressDeadline is how long a change may take before it counts as failed.
const progressDeadline = 10 * time.Minute

// finalError is a problem that waiting does not solve.
type finalError struct{ error }

// pass is one reconcile of a tenant's add-ons.
type pass struct {
	*session
	loader        *source.Loader
	timing        cluster.Timing
	logger        *slog.Logger
	tenantUID     string
	checkWritable func() error

	// owners holds the objects of the desired add-ons.
	owners map[objectKey]owner
	// unknown names an add-on whose objects may be missing from owners, or is empty.
	unknown string
}

type owner struct{ addon, digest string }

// progress is how far one add-on got in a pass.
type progress struct {
	name string
	// release is nil unless it matches the spec.
	release *release
	// applied is true if all objects of release are in the cluster.
	applied bool
	kept    []string
	err     error
}

// run applies all add-ons before it deletes anything, because objects can move between them. A problem
// of one add-on does not keep the others from being applied.
func (p *pass) run(ctx context.Context, desired []cloudv1.Addon) (statuses []cloudv1.AddonStatus, _ error) {
	p.expire(false)
	if err := p.loadReleases(ctx); err != nil {
		return nil, err
	}
	unwanted := func(name string) bool {
		return !slices.ContainsFunc(desired, func(a cloudv1.Addon) bool { return a.Name == name })
	}
	maps.DeleteFunc(p.failures, func(name string, _ loadFailure) bool { return unwanted(name) })
	var all []progress
	for _, a := range desired {
		all = append(all, p.install(ctx, a))
	}
	for _, name := range slices.Sorted(maps.Keys(p.releases)) {
		if r := p.releases[name]; unwanted(name) && r.TenantUID == p.tenantUID {
			all = append(all, p.beginRemoval(ctx, r))
		}
	}
	for _, a := range all {
		if a.applied {
			var err error
			a.kept, err = p.prune(ctx, a.release)
			a.err = cmp.Or(a.err, err)
		}
		status := a.status(time.Now())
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
	s := cloudv1.AddonStatus{Name: a.name, State: cloudv1.AddonProgressing, Kept: a.kept[:min(len(a.kept), maxKept)]}
	if a.err != nil {
		s.Message = shorten(a.err.Error())
	}
	switch {
	case a.err == nil && a.release.Spec == "":
		s.State = cloudv1.AddonRemoved
	case a.err == nil:
		s.State = cloudv1.AddonHealthy
	case errors.As(a.err, new(finalError)):
		s.State = cloudv1.AddonFailed
	case a.release == nil:
	case a.release.WasHealthy && !errors.Is(a.err, errDeleting):
		s.State = cloudv1.AddonDegraded
	case now.Sub(a.release.StartedAt) > progressDeadline:
		s.State = cloudv1.AddonFailed
	}
	return s
}

// loadFailure delays the next download of an unchanged add-on.
type loadFailure struct {
	spec    string
	err     error
	delay   time.Duration
	retryAt time.Time
}

// currentRelease returns the stored release that matches a, after creating it if necessary.
func (p *pass) currentRelease(ctx context.Context, a cloudv1.Addon) (*release, error) {
	spec := addon.Digest(a)
	stored := cmp.Or(p.releases[a.Name], &release{name: a.Name})
	if stored.Spec == spec {
		return stored, nil
	}
	if err := p.checkWritable(); err != nil {
		return nil, err
	}
	failure := p.failures[a.Name]
	if failure.spec != spec {
		failure = loadFailure{}
	}
	if time.Now().Before(failure.retryAt) {
		return nil, failure.err
	}
	next, err := p.load(ctx, a, stored)
	if err != nil {
		delay := min(max(2*failure.delay, p.timing.ProbeInterval), p.timing.Resync)
		p.failures[a.Name] = loadFailure{spec: spec, err: err, delay: delay, retryAt: time.Now().Add(delay)}
		return nil, err
	}
	p.logger.InfoContext(ctx, "installing add-on", "addon", a.Name, "revision", next.Revision)
	return next, nil
}

// load renders a, and stores it as the successor of previous.
func (p *pass) load(ctx context.Context, a cloudv1.Addon, previous *release) (*release, error) {
	if previous.Revision == 0 && a.Chart.Name != "" {
		if err := p.checkNoHelmRelease(ctx, a); err != nil {
			return nil, err
		}
	}
	objects, err := p.loader.Load(ctx, a, source.Target{Revision: previous.Revision + 1, Upgrade: previous.Installed}, p.kube)
	if err != nil {
		return nil, finalError{err}
	}
	next := previous.next(addon.Digest(a), objects, time.Now())
	next.Version = a.Chart.Version
	if err := next.checkSize(); err != nil {
		return nil, finalError{err}
	}
	// The namespace's settings can change without any object changing.
	if err := p.prepareNamespace(ctx, a); err != nil {
		return nil, err
	}
	return next, p.save(ctx, next)
}

// checkNoHelmRelease refuses to install a chart over Helm's release of the same name. The chart would
// run its install hooks again, and could replace the passwords that it has generated.
func (k *kube) checkNoHelmRelease(ctx context.Context, a cloudv1.Addon) error {
	selector := "owner=helm,name=" + a.Name
	var secrets list[struct{}]
	if err := k.get(ctx, "/api/v1/namespaces/"+a.Namespace+"/secrets?limit=1&labelSelector="+url.QueryEscape(selector), &secrets); err != nil {
		return fmt.Errorf("look for a Helm release: %w", err)
	}
	if len(secrets.Items) > 0 {
		return finalError{fmt.Errorf("namespace %s has a Helm release of this name; uninstall it or, to install over its objects, delete the Secrets labeled %s",
			a.Namespace, selector)}
	}
	return nil
}
