package loadbalancers

import (
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// claimsToFollow reports whether the instance's unverified record says that it is later than stored.
func (in unknownInstance) claimsToFollow(stored *atlas.LoadBalancer) bool {
	return in.record != nil && in.record.supersedes(stored)
}

// contradicts reports whether the instance claims to be a later version of stored, with other content.
func (in unknownInstance) contradicts(stored *atlas.LoadBalancer) bool {
	if in.config.ID != stored.UID || stored.Deleting() || !in.claimsToFollow(stored) {
		return false
	}
	rec, was := in.record, recordOf(stored)
	// No server could have changed the name or an immutable field.
	isPossible := rec.Name == was.Name && len(validateChange(rec.Spec, was.Spec)) == 0
	same := resource.EqualJSON(rec.Spec, was.Spec) && slices.Equal(rec.Instances, was.Instances) && slices.Equal(rec.Backends, was.Backends)
	return isPossible && !same
}

// isExplainedBy reports whether the instance is a version of stored that does not contradict it.
func (in unknownInstance) isExplainedBy(stored *atlas.LoadBalancer) bool {
	return in.config.ID == stored.UID && !in.contradicts(stored)
}

// stored returns the load balancer of which u is another version, or nil.
func (u unknownBalancer) stored(r store.Reader) (*atlas.LoadBalancer, error) {
	rec := u.latest().record
	if rec == nil {
		return nil, nil
	}
	lb, err := atlas.Lookup(r, atlas.LoadBalancers, rec.Name)
	if err != nil {
		return nil, fmt.Errorf("read load balancer %s: %w", rec.Name, err)
	}
	if lb == nil || lb.UID != rec.UID {
		return nil, nil
	}
	return lb, nil
}

// changedFinding describes the instances that contradict stored.
func (c *Controller) changedFinding(u unknownBalancer, stored *atlas.LoadBalancer) meta.Finding {
	latest := u.latest()
	f := meta.Finding{
		Object: atlas.UnknownBalancerReference(stored.UID), Type: meta.DifferenceChanged,
		Message: fmt.Sprintf("host %s has a later version of the load balancer %s, which cannot be verified and may be forged", latest.host, stored.Name),
		Accept:  meta.Outcome{Description: "store the version that host " + latest.host + " has"},
		Enforce: meta.Outcome{Description: "give all its hosts the stored version"},
	}
	was, now := recordOf(stored), *latest.record
	now.Labels = was.Labels // accepting keeps the stored metadata
	storedFields := was.fields()
	for i, field := range now.fields() {
		field.Stored = storedFields[i].Observed
		if field.Stored != field.Observed {
			f.Fields = append(f.Fields, field)
		}
	}
	if slices.ContainsFunc(now.Instances, func(in atlasv1.LoadBalancerInstance) bool { return !c.Mesh.Contains(in.MeshIPv4) }) {
		f.Accept = meta.Outcome{Refusal: fmt.Sprintf("its mesh addresses are outside the mesh %s", c.Mesh)}
	}
	return f
}

// reassert makes stored later than every unverified record that has been read.
func reassert(tx store.Tx, stored *atlas.LoadBalancer) error {
	s := &stored.Status
	s.Revision = max(s.Revision, time.Now().UnixMilli()) + 1
	s.SpecRevision = s.Revision
	return atlas.LoadBalancers.Update(tx, stored)
}
