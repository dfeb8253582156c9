package loadbalancers

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxRecordBytes limits what a host can make the server store.
const maxRecordBytes = 256 << 10

// unknownInstance is an instance that the current key has not signed. All of it is taken on its host's word.
type unknownInstance struct {
	host   string
	config metalv1.LoadBalancer
	// record is nil unless config has a valid one.
	record *record
}

// unknownBalancer holds the instances that share an ID. It is never empty.
type unknownBalancer []unknownInstance

// latest returns the instance with the newest valid record, or else the first.
func (u unknownBalancer) latest() unknownInstance {
	latest := u[0]
	for _, in := range u {
		if in.record != nil && (latest.record == nil || in.record.Revision > latest.record.Revision) {
			latest = in
		}
	}
	return latest
}

// untrustedRecord returns the record in config, or nil if it is not valid. Revisions in the future become
// the present, so that they cannot outlast a later decision of the operator.
func untrustedRecord(config metalv1.LoadBalancer) *record {
	var rec record
	if len(config.Record) > maxRecordBytes || !atlas.DecodeUnverified(config.Record, &rec) {
		return nil
	}
	var info resource.Info
	matches := rec.UID == config.ID && rec.Spec.Address == config.Address
	valid := len(info.CheckName(rec.Name)) == 0 && info.ValidateLabels(rec.Labels) == nil && len(Validate(rec.Spec)) == 0
	if !matches || !valid || !rec.isConfinedTo(atlas.NetworkOf(config.MeshIPv4)) {
		return nil
	}
	now := time.Now().UnixMilli()
	rec.Revision = min(rec.Revision, now)
	rec.SpecRevision = min(rec.SpecRevision, now)
	return &rec
}

// isConfinedTo reports whether rec has instances, each on a different host, and all of its mesh addresses are in network.
func (rec record) isConfinedTo(network netip.Prefix) bool {
	hosts := map[string]bool{}
	for _, instance := range rec.Instances {
		if hosts[instance.Host] || !network.Contains(instance.MeshIPv4) {
			return false
		}
		hosts[instance.Host] = true
	}
	outside := func(b atlasv1.LoadBalancerBackend) bool { return !network.Contains(b.MeshIPv4) }
	return len(hosts) > 0 && !slices.ContainsFunc(rec.Backends, outside)
}

func (c *Controller) finding(r store.Reader, u unknownBalancer) (meta.Finding, error) {
	latest := u.latest()
	config, rec := latest.config, latest.record
	f := meta.Finding{Object: atlas.UnknownBalancerReference(config.ID), Type: meta.DifferenceUnknown, Enforce: u.deletion()}
	if rec == nil {
		f.Message = fmt.Sprintf("host %s has a load balancer at %s, which the database lacks", latest.host, config.Address)
		f.Accept.Refusal = "no host has a valid record of it; enforce the difference, then create a load balancer with that address"
		return f, nil
	}
	f.Message = fmt.Sprintf("host %s has the load balancer %s at %s, which the database lacks", latest.host, rec.Name, config.Address)
	for _, other := range u {
		if other.config.Record != config.Record {
			f.Message += fmt.Sprintf("; host %s has a different version", other.host)
		}
	}
	f.Fields = rec.fields()
	network := rec.Spec.Network
	refusal, err := c.fit(r, rec)
	if err != nil {
		return meta.Finding{}, fmt.Errorf("check whether it can be adopted: %w", err)
	}
	f.Accept.Refusal = refusal
	if refusal == "" {
		f.Accept.Description = "adopt it as load balancer " + rec.Name
		if rec.Spec.Network != network {
			f.Accept.Description += fmt.Sprintf(" in network %q, which has the prefix of its mesh addresses", rec.Spec.Network)
		}
	}
	return f, nil
}

// deletion returns the outcome of deleting u.
func (u unknownBalancer) deletion() meta.Outcome {
	for _, in := range u {
		if in.record != nil && meta.Protected(in.record.Annotations) {
			return meta.Outcome{Refusal: fmt.Sprintf("the load balancer is protected; adopt it and remove its annotation %s, or delete host %s with force",
				meta.AnnotationProtected, in.host)}
		}
	}
	config := u.latest().config
	return meta.Outcome{
		Description:  "delete the load balancer from its hosts",
		Consequences: []meta.Consequence{{Effect: meta.EffectDelete, Kind: kind, Name: config.ID, Message: config.Address.String() + " stops serving"}},
	}
}

// fields lists what an operator should check before adopting rec.
func (rec record) fields() []meta.FieldDifference {
	spec, _ := json.Marshal(rec.Spec) // These values were decoded from JSON.
	instances, _ := json.Marshal(rec.Instances)
	backends, _ := json.Marshal(rec.Backends)
	return []meta.FieldDifference{
		{Field: "metadata.labels", Observed: labels.FormatLabels(rec.Labels)},
		{Field: "spec", Observed: string(spec)},
		{Field: "status.instances", Observed: string(instances)},
		{Field: "status.backends", Observed: string(backends)},
	}
}

// fit prepares rec for its adoption, which may change its network. It returns why rec cannot be stored without
// losing an address or displacing something else, or "".
func (c *Controller) fit(r store.Reader, rec *record) (refusal string, _ error) {
	namesake, err := atlas.Lookup(r, atlas.LoadBalancers, rec.Name)
	if err != nil {
		return "", fmt.Errorf("read load balancer %s: %w", rec.Name, err)
	}
	if namesake != nil {
		return fmt.Sprintf("another load balancer has the name %s; delete that first", rec.Name), nil
	}
	owned, err := c.OwnerExists(r, rec.Labels[atlasv1.LabelOwner])
	if err != nil {
		return "", fmt.Errorf("find its owner: %w", err)
	}
	if owned {
		return "it claims to belong to a tenant of this server, which did not create it", nil
	}
	lb := rec.loadBalancer()
	err = addresses.FitBalancer(r, lb, c.Mesh)
	rec.Spec.Network = lb.Spec.Network
	if unavailable, ok := errors.AsType[*addresses.UnavailableError](err); ok {
		return unavailable.Error(), nil
	}
	return "", err
}
