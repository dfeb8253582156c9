// Package manifest updates the objects of a tenant's bootstrap manifests, such as kube-proxy and
// CoreDNS. Talos creates those that are missing, but never changes one.
//
// Inputs: a snapshot, and the manifests that a control-plane machine renders from its configuration.
//
// Outputs: objects applied to the Kubernetes API, and their digests in the manifests record.
//
// An object is applied only if its manifest has changed since it was first seen or last applied, so
// edits in the cluster last until then.
package manifest

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	passTimeout = time.Minute
	kubeProxy   = "DaemonSet.apps kube-system/kube-proxy"
	// progressDeadline is how long new pods may take before that is a failure. Deployments have the same default.
	progressDeadline = 10 * time.Minute
	// unknown is a digest that no manifest has.
	unknown = "unknown"
)

// ErrRollingOut means that objects were updated recently, and their new pods are not available yet.
var ErrRollingOut = errors.New("waiting for updated bootstrap manifests")

// Syncer updates bootstrap manifests. All fields are required.
type Syncer struct {
	Store  store.Store
	Access *access.Cache
	Logger *slog.Logger
	Timing cluster.Timing
}

// Baseline records the current manifests of a tenant that has none recorded. Call it before a
// rollout can change them. If the machines do not return them, it only logs a warning.
func (y *Syncer) Baseline(ctx context.Context, s *cluster.Snapshot) error {
	if !s.Bootstrap.Done || s.Restore != nil || !slices.ContainsFunc(sources(s), connected) {
		return nil
	}
	known, err := y.load(ctx, s.Tenant)
	if err != nil || len(known.Digests) > 0 {
		return err
	}
	objects, err := y.read(ctx, s)
	if err != nil {
		y.Logger.WarnContext(ctx, "cannot read the bootstrap manifests", "tenant", s.Tenant.Name, "error", err)
		return nil
	}
	digests, _ := compare(nil, objects)
	if len(s.Rollout.Steps) > 0 {
		digests[kubeProxy] = unknown // The rollout may have changed it already.
	}
	return y.save(ctx, s.Tenant, known, digests, "")
}

// Sync applies the objects that have changed. It waits until no control-plane slot is outdated,
// because kube-proxy must not be newer than any API server. It returns an error until the pods of
// the updated objects are available. Call it again after an error.
func (y *Syncer) Sync(ctx context.Context, s *cluster.Snapshot, outdated map[string]bool) error {
	machines := sources(s)
	var versions []string
	for _, m := range machines {
		if outdated[cluster.Slot(m)] {
			return nil
		}
		versions = append(versions, m.Status.TalosVersion+" "+m.Status.ConfigDigest)
	}
	// source identifies the Talos versions and configurations that the manifests are rendered from.
	slices.Sort(versions)
	source := digest(slices.Compact(versions))
	if len(machines) == 0 || s.Restore != nil {
		return nil
	}
	known, err := y.load(ctx, s.Tenant)
	if err != nil {
		return err
	}
	if len(known.Digests) == 0 || source == known.Source {
		return nil
	}
	objects, err := y.read(ctx, s)
	if err != nil {
		return tolerate(fmt.Errorf("read the bootstrap manifests: %w", err), known.unconfirmed())
	}
	digests, changed := compare(known.Digests, objects)
	err = y.apply(ctx, s, changed, digests)
	switch {
	case err != nil:
	case len(changed) > 0:
		err = ErrRollingOut
	default:
		err = tolerate(y.checkRollouts(ctx, s, objects, known.unconfirmed()), known.unconfirmed())
	}
	if err != nil {
		source = "" // Some objects may have changed, so sync again even if the spec is reverted.
	}
	return errors.Join(err, y.save(ctx, s.Tenant, known, digests, source))
}

// sources returns the control-plane machines that render manifests.
func sources(s *cluster.Snapshot) []*cloud.Machine {
	return cluster.Filter(s.ControlPlane(), func(m *cloud.Machine) bool { return s.InRollout(m) && m.Status.ConfigDigest != "" })
}

func connected(m *cloud.Machine) bool { return m.Status.Connected }

func (y *Syncer) read(ctx context.Context, s *cluster.Snapshot) (objects []map[string]any, err error) {
	err = errors.New("no control-plane machine is reachable")
	for _, m := range cluster.Filter(sources(s), connected) {
		err = y.Access.Call(ctx, m, func(c *machineapi.Client) (err error) {
			objects, err = c.Manifests(ctx)
			if err == nil && len(objects) == 0 {
				return fmt.Errorf("%s has not rendered them yet", cluster.Describe(m))
			}
			return err
		})
		if err == nil {
			break
		}
	}
	return objects, err
}

// compare returns the digests to record and the objects whose manifests have changed. A new object is
// only added to the known digests, because Talos creates it. Jobs are left alone: they are immutable,
// and applying one could run it again. If several manifests define an object, the first counts, as it
// does for Talos.
func compare(known map[string]string, objects []map[string]any) (digests map[string]string, changed []*unstructured.Unstructured) {
	digests = map[string]string{}
	seen := map[string]bool{}
	maps.Copy(digests, known)
	for _, fields := range objects {
		o := &unstructured.Unstructured{Object: fields}
		key := keyOf(o)
		switch {
		case seen[key] || strings.HasPrefix(key, "Job.batch "):
		case known[key] == "":
			digests[key] = digest(fields)
		case known[key] != digest(fields):
			changed = append(changed, o)
		}
		seen[key] = true
	}
	return digests, changed
}

func keyOf(o *unstructured.Unstructured) string {
	return o.GroupVersionKind().GroupKind().String() + " " + strings.TrimPrefix(o.GetNamespace()+"/"+o.GetName(), "/")
}

func digest(v any) string {
	text, _ := json.Marshal(v) // Whatever does not marshal cannot be applied either.
	sum := sha256.Sum256(text)
	return hex.EncodeToString(sum[:8])
}

// apply applies as many objects as it can, and updates their digests.
func (y *Syncer) apply(ctx context.Context, s *cluster.Snapshot, objects []*unstructured.Unstructured, digests map[string]string) error {
	if len(objects) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, passTimeout)
	defer cancel()
	client, err := y.Access.Kubernetes(ctx, s, y.Timing.APIProbeTimeout)
	if err != nil {
		return fmt.Errorf("update the bootstrap manifests: %w", err)
	}
	defer client.Close()
	var failures []string
	for _, o := range objects {
		if err := client.Apply(ctx, o); err != nil {
			failures = append(failures, fmt.Sprintf("%s (%s)", keyOf(o), explain(err)))
			continue
		}
		digests[keyOf(o)] = digest(o.Object)
		y.Logger.InfoContext(ctx, "updated bootstrap manifest", "tenant", s.Tenant.Name, "object", keyOf(o))
	}
	if len(failures) > 0 {
		return fmt.Errorf("cannot update %s; correct or remove the manifest or, to change an immutable field, delete the object", cluster.Summarize(failures))
	}
	return nil
}

// checkRollouts returns an error while the pods of an object in updatedAt are outdated or unavailable.
func (y *Syncer) checkRollouts(ctx context.Context, s *cluster.Snapshot, objects []map[string]any, updatedAt map[string]time.Time) error {
	if len(updatedAt) == 0 || cluster.CNIMissing(s.Tenant) { // Without a CNI, CoreDNS cannot start.
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, passTimeout)
	defer cancel()
	client, err := y.Access.Kubernetes(ctx, s, y.Timing.APIProbeTimeout)
	if err != nil {
		return fmt.Errorf("check the pods of the bootstrap manifests: %w", err)
	}
	defer client.Close()
	var unfinished []string
	for _, fields := range objects {
		o := &unstructured.Unstructured{Object: fields}
		if updatedAt[keyOf(o)].IsZero() {
			continue
		}
		if err := client.CheckRollout(ctx, o); err != nil {
			unfinished = append(unfinished, fmt.Sprintf("%s (%s)", keyOf(o), explain(err)))
		}
	}
	if len(unfinished) > 0 {
		return fmt.Errorf("the pods of %s have not rolled out; inspect them and their Nodes with kubectl", cluster.Summarize(unfinished))
	}
	return nil
}

// tolerate wraps err, unless it is nil, in [ErrRollingOut] while any update is within its deadline.
func tolerate(err error, updatedAt map[string]time.Time) error {
	for _, at := range updatedAt {
		if err != nil && time.Since(at) < progressDeadline {
			return fmt.Errorf("%w: %w", ErrRollingOut, err)
		}
	}
	return err
}

// explain describes err without the API server's message, which may quote secret values.
func explain(err error) string {
	e, ok := errors.AsType[*kubeprobe.StatusError](err)
	if !ok {
		return err.Error()
	}
	text := fmt.Sprintf("status %d %s", e.Code, http.StatusText(int(e.Code)))
	if e.Details != nil && len(e.Details.Causes) > 0 && e.Details.Causes[0].Field != "" {
		text += " for field " + e.Details.Causes[0].Field
	}
	return text
}
