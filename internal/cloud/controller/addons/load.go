package addons

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/addon/source"
)

// loadFailures holds the last failed attempt to load each add-on of a tenant, by name.
type loadFailures map[string]loadFailure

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
		delete(p.failures, a.Name)
		return stored, nil
	}
	if err := p.checkWritable(); err != nil {
		return nil, err
	}
	if err := p.checkSuccession(ctx, a, stored); err != nil {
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
	objects, err := p.loader.Load(ctx, a, source.Target{Revision: previous.Revision + 1, Upgrade: previous.Installed}, p.kube)
	if err != nil {
		return nil, finalError{err}
	}
	next := previous.next(addon.Digest(a), objects, time.Now())
	next.Version = a.Chart.Version
	next.Namespace = a.Namespace
	next.Privileged = a.Privileged
	if err := next.checkSize(); err != nil {
		return nil, finalError{err}
	}
	// The namespace's settings can change without any object changing.
	err = p.prepareNamespace(ctx, next)
	if err == nil {
		err = p.save(ctx, next)
	}
	if err != nil {
		// A webhook that this revision drops may be what has refused the request.
		if plan, planErr := p.planDeletions(ctx, next); planErr == nil {
			err = cmp.Or(p.deleteAll(ctx, a.Name, plan.webhooks), err)
		}
		return nil, err
	}
	return next, nil
}

// checkSuccession returns an error if a must not replace what the cluster runs.
func (k *kube) checkSuccession(ctx context.Context, a cloudv1.Addon, previous *release) error {
	if a.Chart.Name == cloud.CNICilium {
		if err := k.checkCiliumVersion(ctx, a, previous); err != nil {
			return err
		}
	}
	if previous.Revision == 0 && a.Chart.Name != "" {
		return k.checkNoHelmRelease(ctx, a)
	}
	return nil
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
		return finalError{fmt.Errorf("namespace %[1]s has a Helm release of this name, which is left as it is; to take it over, "+
			`give the add-on the same version and values, and run "kubectl -n %[1]s delete secret -l %[2]s"`, a.Namespace, selector)}
	}
	return nil
}
