package addons

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"time"

	jsonpatch "github.com/evanphx/json-patch/v5"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
)

const (
	fieldManager = "freehold"
	// maxObjectBytes is the largest request that Kubernetes accepts.
	maxObjectBytes = 3 << 20
)

// member is an object of a release.
type member struct {
	located
	entry addon.Entry
	index int
}

// current reports whether m exists, and need not be applied again.
func (m member) current() bool {
	return m.live != nil && (m.entry.CreateOnly || m.live.digest == m.entry.Digest)
}

// install brings a to its current release. While that cannot be loaded, it maintains the stored one.
func (p *pass) install(ctx context.Context, a cloudv1.Addon) progress {
	r, err := p.currentRelease(ctx, a)
	if err == nil {
		result := p.maintain(ctx, r)
		result.err = redactValues(result.err, a)
		return result
	}
	p.unknown = a.Name
	result := progress{name: a.Name, err: err}
	stored := p.releases[a.Name]
	switch {
	case stored == nil:
	case stored.Applied && isFinal(err):
		old := p.maintain(ctx, stored)
		result.warning = prefixed("the installed version is not healthy: ", cmp.Or(errorText(redactValues(old.err, a)), old.waiting))
	default:
		_, err := p.claim(ctx, stored)
		result.warning = errorText(err)
	}
	return result
}

// maintain applies the objects of r that are missing or outdated, or else checks their health.
func (p *pass) maintain(ctx context.Context, r *release) progress {
	result := progress{name: r.name, release: r}
	healthySince := p.healthySince[r.name]
	delete(p.healthySince, r.name)
	members, err := p.claim(ctx, r)
	if err != nil {
		p.unknown = r.name
		return progress{name: r.name, err: err}
	}
	result.err = p.recordFinished(ctx, r, members)
	if result.err != nil {
		return result
	}
	result.waiting, result.err = p.applyAll(ctx, r, members)
	if result.err != nil || result.waiting != "" {
		delete(p.settled, r.name) // Operators may have to act on the objects that are applied.
		return result
	}
	result.err = p.checkAddon(ctx, r, members, healthySince)
	for _, m := range members {
		if m.live.matchesNoNode && result.err == nil {
			result.warning = m.String() + " matches no Node, so it runs no pods"
		}
	}
	becameHealthy := result.err == nil && !r.WasHealthy
	if becameHealthy {
		r.WasHealthy = true
		r.HealthyVersion = r.Version
	}
	if becameHealthy || !r.Applied || r.Manager != p.manager {
		r.Applied = true
		r.Installed = true
		result.err = cmp.Or(result.err, p.save(ctx, r))
	}
	return result
}

// recordFinished stores which Jobs and hooks have succeeded, so that they do not run again if they are deleted.
func (p *pass) recordFinished(ctx context.Context, r *release, members []member) error {
	changed := false
	for _, m := range members {
		if m.entry.RunsOnce() && m.current() && m.live.succeeded {
			r.Entries[m.index].Done = true
			changed = true
		}
	}
	if !changed {
		return nil
	}
	return p.save(ctx, r)
}

// claim adds the objects of r to p.owners, and returns those that r has to maintain.
func (p *pass) claim(ctx context.Context, r *release) (members []member, _ error) {
	for i, entry := range r.Entries {
		o, err := p.locate(ctx, entry.Ref)
		if err != nil {
			return nil, err
		}
		if o.path == "" {
			p.unserved[clusterScopedKey(o.Ref)] = true
		}
		if other, taken := p.owners[keyOf(o.Ref)]; taken {
			if other.digest != entry.Digest && !o.Is(addon.KindNamespace) {
				return nil, finalError{fmt.Errorf("%s is defined differently by add-on %s", o.Ref, other.addon)}
			}
			continue
		}
		p.owners[keyOf(o.Ref)] = owner{r.name, entry.Digest}
		if !entry.Done {
			members = append(members, member{o, entry, i})
		}
	}
	return members, nil
}

// applyAll applies members in order, up to the first unfinished hook, and returns the first problem.
// Both results are zero only if all members were up to date already, because the cache does not show
// changes until the next pass.
func (p *pass) applyAll(ctx context.Context, r *release, members []member) (waiting string, problem error) {
	prepare := sync.OnceValues(func() ([]json.RawMessage, error) {
		if err := p.prepareNamespace(ctx, r); err != nil {
			return nil, err
		}
		return r.decodeBodies()
	})
	started := time.Now()
	for _, m := range members {
		// A new webhook would reject requests if the object that was refused is its server.
		needsPredecessors := m.entry.Hook || (m.IsWebhook() && m.live == nil)
		// Refusals can be timeouts, which must not use up the time of the other add-ons.
		slow := time.Since(started) > requestTimeout
		switch {
		case problem != nil && (needsPredecessors || slow):
			return waiting, problem
		case m.path == "":
			problem = cmp.Or(problem, fmt.Errorf("the cluster does not serve kind %s of %s", m.Kind, m.APIVersion))
			continue
		case m.current() && m.entry.Hook && !m.live.succeeded:
			return "waiting for " + m.String() + " to finish", p.checkHealth(ctx, m)
		case m.current():
			continue
		}
		bodies, err := prepare()
		if err != nil {
			return "", err
		}
		if err := p.applyMember(ctx, r.name, m, bodies[m.index]); err == nil {
			waiting = "applying " + m.String()
		} else if problem == nil {
			problem = fmt.Errorf("apply %s: %w", m.Ref, explainRefusal(m.Ref, bodies[m.index], err))
		}
		if m.entry.Hook {
			break
		}
	}
	return waiting, problem
}

// prepareNamespace creates the namespace of r, if the cluster may be changed. Each add-on is a separate
// field manager, so a shared namespace is privileged as long as one of them asks for that.
func (p *pass) prepareNamespace(ctx context.Context, r *release) error {
	if err := p.checkWritable(); err != nil {
		return err
	}
	metadata := fields{"name": r.Namespace}
	if r.Privileged {
		metadata["labels"] = fields{"pod-security.kubernetes.io/enforce": "privileged"}
	}
	namespace := fields{"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}
	if err := p.apply(ctx, "/api/v1/namespaces/"+r.Namespace, fieldManager+"-"+r.name, namespace); err != nil {
		return fmt.Errorf("create namespace %s: %w", r.Namespace, err)
	}
	return nil
}

func (p *pass) applyMember(ctx context.Context, name string, m member, body json.RawMessage) error {
	m.watch.stale.Store(true)
	if len(body) > maxObjectBytes {
		return finalError{fmt.Errorf("it exceeds %d MiB", maxObjectBytes>>20)}
	}
	if m.live != nil && m.entry.RunsOnce() {
		return p.delete(ctx, m.path, m.live.version) // It is immutable. The next pass creates it again.
	}
	adopted := m.live != nil && m.live.adopted
	if m.live == nil {
		var existing liveObject
		err := p.get(ctx, m.path, &existing)
		if ignoreNotFound(err) != nil {
			return err
		}
		marks := existing.Metadata.Annotations
		adopted = err == nil && (marks.Digest == "" || marks.Adopted != "")
	}
	annotations := fields{annotationDigest: m.entry.Digest}
	if adopted {
		annotations[annotationAdopted] = "true"
	}
	// The path has the namespace. The other three fields are in manifests that were exported from a cluster.
	patch, _ := json.Marshal(fields{"metadata": fields{
		"labels": fields{cloudv1.LabelAddon: name}, "annotations": annotations,
		"namespace": nil, "resourceVersion": nil, "uid": nil, "managedFields": nil,
	}})
	body, err := jsonpatch.MergePatch(body, patch)
	if err != nil {
		return finalError{errors.New("its metadata is malformed")}
	}
	return p.apply(ctx, m.path, fieldManager, body)
}

// checkAddon returns why an add-on whose members are up to date is not healthy. healthySince is the time
// from which it has passed all checks, or zero.
func (p *pass) checkAddon(ctx context.Context, r *release, members []member, healthySince time.Time) error {
	started := time.Now()
	confirmed := p.confirmed[r.name]
	if err := p.checkHealth(ctx, members...); err != nil {
		return err
	}
	if !confirmed {
		if err := p.confirm(ctx, members); err != nil {
			return err
		}
	}
	if err := p.checkOperands(ctx, r); err != nil {
		return err
	}
	p.healthySince[r.name] = cmp.Or(healthySince, time.Now())
	if p.hasOperators && !confirmed && !p.settled[r.name] {
		if err := p.checkSettled(r, p.accurateUntil(started)); err != nil {
			return err
		}
	}
	p.settled[r.name] = true
	return nil
}

// checkHealth returns the first problem among members, all of which must exist.
func (p *pass) checkHealth(ctx context.Context, members ...member) error {
	for _, m := range members {
		switch {
		case m.live.failed:
			return finalError{fmt.Errorf("%s: %s", m.Ref, m.live.problem)}
		case m.live.problem != "":
			return fmt.Errorf("%s: %s%s", m.Ref, m.live.problem, prefixed("; ", p.diagnose(ctx, m.located)))
		}
	}
	return nil
}
