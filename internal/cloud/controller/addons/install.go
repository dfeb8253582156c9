package addons

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"sync"

	jsonpatch "github.com/evanphx/json-patch/v5"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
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

// install applies the objects of a that are missing or outdated, or else checks their health.
func (p *pass) install(ctx context.Context, a cloudv1.Addon) progress {
	r, err := p.currentRelease(ctx, a)
	var members []member
	if err == nil {
		members, err = p.claim(ctx, r)
	}
	if err != nil {
		p.unknown = a.Name
		return progress{name: a.Name, release: r, err: err}
	}
	if err := p.applyAll(ctx, a, r, members); err != nil {
		return progress{name: a.Name, release: r, err: err}
	}
	err = p.checkHealth(ctx, members...)
	becameHealthy := err == nil && !r.WasHealthy
	if becameHealthy || !r.Installed || r.TenantUID != p.tenantUID {
		r.Installed = true
		r.WasHealthy = r.WasHealthy || becameHealthy
		err = cmp.Or(err, p.save(ctx, r))
	}
	return progress{name: a.Name, release: r, applied: true, err: err}
}

// claim adds the objects of r to p.owners, and returns those that r has to maintain.
func (p *pass) claim(ctx context.Context, r *release) (members []member, _ error) {
	for i, entry := range r.Entries {
		o, err := p.locate(ctx, entry.Ref)
		if err != nil {
			return nil, err
		}
		if o.path == "" {
			p.unknown = r.name // An object has no reliable key until its scope is known.
		}
		if other, taken := p.owners[keyOf(o.Ref)]; taken {
			if other.digest != entry.Digest && !o.Is(addon.KindNamespace) {
				return nil, finalError{fmt.Errorf("%s is defined differently by add-on %s", o.Ref, other.addon)}
			}
			continue
		}
		p.owners[keyOf(o.Ref)] = owner{r.name, entry.Digest}
		if finished := entry.RunsOnce() && r.WasHealthy; !finished {
			members = append(members, member{o, entry, i})
		}
	}
	return members, nil
}

// applyAll applies members in order, up to the first unfinished hook. It returns nil only if all of them
// were up to date already, because the cache does not show its changes until the next pass.
func (p *pass) applyAll(ctx context.Context, a cloudv1.Addon, r *release, members []member) (pending error) {
	prepare := sync.OnceValues(func() ([]json.RawMessage, error) {
		if err := p.prepareNamespace(ctx, a); err != nil {
			return nil, err
		}
		return r.decodeBodies()
	})
	for _, m := range members {
		current := m.live != nil && (m.entry.CreateOnly || m.live.digest == m.entry.Digest)
		switch {
		case m.path == "":
			return cmp.Or(pending, fmt.Errorf("the cluster does not serve kind %s of %s", m.Kind, m.APIVersion))
		case current && m.entry.Hook && !m.live.succeeded:
			return cmp.Or(p.checkHealth(ctx, m), fmt.Errorf("waiting for %s to finish", m.Ref))
		case current:
			continue
		}
		bodies, err := prepare()
		if err != nil {
			return err
		}
		if err := p.applyMember(ctx, a.Name, m, bodies[m.index]); err != nil {
			return fmt.Errorf("apply %s: %w", m.Ref, explainRefusal(m.Ref, err))
		}
		pending = fmt.Errorf("applying %s", m.Ref)
		if m.entry.Hook {
			break
		}
	}
	return pending
}

// prepareNamespace creates the namespace of a, if the cluster may be changed. Each add-on is a separate
// field manager, so a shared namespace is privileged as long as one of them asks for that.
func (p *pass) prepareNamespace(ctx context.Context, a cloudv1.Addon) error {
	if err := p.checkWritable(); err != nil {
		return err
	}
	metadata := fields{"name": a.Namespace}
	if a.Privileged {
		metadata["labels"] = fields{"pod-security.kubernetes.io/enforce": "privileged"}
	}
	namespace := fields{"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}
	if err := p.apply(ctx, "/api/v1/namespaces/"+a.Namespace, fieldManager+"-"+a.Name, namespace); err != nil {
		return fmt.Errorf("create namespace %s: %w", a.Namespace, err)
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

// quotedValue matches the part of a type error that shows the value.
var quotedValue = regexp.MustCompile(`(?s), got .*`)

// explainRefusal rewrites an error of the API server without the object's values, which may be secret.
func explainRefusal(ref addon.Ref, err error) error {
	refused, ok := errors.AsType[*kubeprobe.StatusError](err)
	switch {
	case !ok:
		return err
	case refused.Code == http.StatusUnprocessableEntity:
		field := "a field"
		if refused.Details != nil && len(refused.Details.Causes) > 0 {
			field = cmp.Or(refused.Details.Causes[0].Field, field)
		}
		return finalError{fmt.Errorf("%s is invalid; correct it or, to change an immutable field, delete the object", field)}
	case ref.Is(addon.KindSecret):
		return fmt.Errorf("status %d %s", refused.Code, http.StatusText(int(refused.Code)))
	}
	return errors.New(quotedValue.ReplaceAllString(refused.Error(), ""))
}

// checkHealth returns the first problem among members, all of which must exist.
func (p *pass) checkHealth(ctx context.Context, members ...member) error {
	for _, m := range members {
		switch {
		case m.live.failed:
			return finalError{fmt.Errorf("%s: %s", m.Ref, m.live.problem)}
		case m.live.problem != "":
			return fmt.Errorf("%s: %s%s", m.Ref, m.live.problem, prefixed("; ", p.diagnose(ctx, m.located)))
		case m.live.scaledToZero && !m.entry.Idle:
			return fmt.Errorf("%s has been scaled to zero", m.Ref)
		}
	}
	return nil
}
