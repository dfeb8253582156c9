package loadbalancers

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// tombstoneBlobs has a blob for the UID of each deleted load balancer, so that no host can bring it back.
	tombstoneBlobs = "atlas/deleted-load-balancers/"
	// maxRecordedAnnotation keeps long annotations, such as a copy of the manifest, out of a record.
	maxRecordedAnnotation = 512
)

// record is the copy of a load balancer that its hosts keep for [Controller.Recover].
type record struct {
	Name         string                         `json:"name"`
	UID          string                         `json:"uid"`
	Labels       map[string]string              `json:"labels,omitempty"`
	Annotations  map[string]string              `json:"annotations,omitempty"`
	Spec         atlasv1.LoadBalancerSpec       `json:"spec"`
	Revision     int64                          `json:"revision"`
	SpecRevision int64                          `json:"specRevision"`
	Instances    []atlasv1.LoadBalancerInstance `json:"instances"`
	Backends     []atlasv1.LoadBalancerBackend  `json:"backends"`
}

// hostPort returns a port with its defaults.
func hostPort(port atlasv1.LoadBalancerPort) metalv1.LoadBalancerPort {
	p := metalv1.LoadBalancerPort{
		Protocol: cmp.Or(port.Protocol, "tcp"), Port: uint16(port.Port), TargetPort: uint16(cmp.Or(port.TargetPort, port.Port)),
		CheckPort: uint16(port.HealthCheck.Port), CheckPath: port.HealthCheck.Path,
	}
	if p.Protocol == "tcp" {
		p.CheckPort = cmp.Or(p.CheckPort, p.TargetPort)
	}
	return p
}

// ForHost returns the instances that a host should run. If a stored and an unknown one conflict, the unknown
// one stays if it claims to be later, and is otherwise forgotten.
func (c *Controller) ForHost(ctx context.Context, host string) (configs []metalv1.LoadBalancer, _ error) {
	var all []*atlas.LoadBalancer
	var unknown []unknownInstance
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		if unknown, _, err = c.unknownOn(r, host); err != nil {
			return err
		}
		all, err = atlas.FindLoadBalancers(r, atlas.ByHost, host)
		return err
	})
	if err != nil {
		return nil, err
	}
	for _, lb := range all {
		config := hostConfig(lb, host)
		replaced := slices.ContainsFunc(unknown, func(in unknownInstance) bool { return in.conflictsWith(config) && in.claimsToFollow(lb) })
		if lb.Deleting() || replaced {
			continue
		}
		if config.Record, err = c.RecordKeys.Encode(recordOf(lb)); err != nil {
			return nil, err
		}
		configs = append(configs, config)
	}
	for _, in := range unknown {
		if len(configs) < metalv1.MaxLoadBalancers && !slices.ContainsFunc(configs, in.conflictsWith) {
			configs = append(configs, in.config)
		} else {
			c.forget(host, in.config.ID)
		}
	}
	return configs, nil
}

func (in unknownInstance) conflictsWith(other metalv1.LoadBalancer) bool {
	return other.MeshIPv4 == in.config.MeshIPv4 || other.Address == in.config.Address
}

// forget drops a foreign instance that the next sync removes from its host. If that sync fails, the host's
// configuration is read again.
func (c *Controller) forget(host, id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	// Readers use the slice without the mutex.
	c.foreign[host] = slices.DeleteFunc(slices.Clone(c.foreign[host]), func(in unknownInstance) bool { return in.config.ID == id })
}

func hostConfig(lb *atlas.LoadBalancer, host string) metalv1.LoadBalancer {
	config := metalv1.LoadBalancer{ID: lb.UID, Revision: lb.Status.Revision, Address: lb.Spec.Address, AllowedSources: lb.Spec.AllowedSources}
	for _, port := range lb.Spec.Ports {
		config.Ports = append(config.Ports, hostPort(port))
	}
	for _, backend := range lb.Status.Backends {
		config.Backends = append(config.Backends, backend.MeshIPv4)
	}
	for _, instance := range lb.Status.Instances {
		config.Instances = append(config.Instances, instance.MeshIPv4)
		if instance.Host == host {
			config.MeshIPv4 = instance.MeshIPv4
		}
	}
	return config
}

func recordOf(lb *atlas.LoadBalancer) record {
	annotations := maps.Clone(lb.Annotations)
	maps.DeleteFunc(annotations, func(_, value string) bool { return len(value) > maxRecordedAnnotation })
	return record{
		Name: lb.Name, UID: lb.UID, Labels: lb.Labels, Annotations: annotations, Spec: lb.Spec,
		Revision: lb.Status.Revision, SpecRevision: lb.Status.SpecRevision, Instances: lb.Status.Instances, Backends: withoutHealth(lb.Status.Backends),
	}
}

func (rec record) loadBalancer() *atlas.LoadBalancer {
	return &atlas.LoadBalancer{
		Name: rec.Name, UID: rec.UID, Labels: rec.Labels, Annotations: rec.Annotations, Finalizers: []string{atlasv1.Finalizer},
		Spec:   rec.Spec,
		Status: atlasv1.LoadBalancerStatus{Revision: rec.Revision, SpecRevision: rec.SpecRevision, Instances: rec.Instances, Backends: rec.Backends},
	}
}

// Recover stores those of a host's load balancers that are newer than the database, as they are after a restore
// from a backup. The next sync would otherwise revert or remove them. Those that another server or an
// earlier root key has signed instead keep serving, and become differences.
func (c *Controller) Recover(ctx context.Context, host string, found []metalv1.LoadBalancer) error {
	var foreign []unknownInstance
	for _, config := range found[:min(len(found), metalv1.MaxLoadBalancers)] {
		var rec record
		if !c.RecordKeys.Decode(config.Record, &rec) {
			wellFormed := len(validation.IsDNS1123Label(config.ID)) == 0 && config.Address.Is4() && config.MeshIPv4.Is4()
			if wellFormed {
				foreign = append(foreign, unknownInstance{host: host, config: config, record: untrustedRecord(config)})
			}
			continue
		}
		// Look first, so that a server with a full disk can still sync its hosts.
		var newer bool
		err := c.Store.View(ctx, func(r store.Reader) (err error) {
			_, newer, err = rec.compare(r)
			return err
		})
		if newer {
			c.Logger.WarnContext(ctx, "recovering a load balancer that is newer than the database", "name", rec.Name)
			err = c.Store.Update(ctx, rec.restore)
		}
		if err != nil {
			return fmt.Errorf("recover load balancer %s: %w", rec.Name, err)
		}
	}
	foreign, err := c.withoutExplained(ctx, foreign)
	if err != nil {
		return err
	}
	c.mu.Lock()
	c.foreign[host] = foreign
	c.mu.Unlock()
	if err := c.recordUnknown(ctx, host); err != nil {
		return fmt.Errorf("record the host's unknown load balancers: %w", err)
	}
	if len(foreign) > 0 {
		c.wake(unknownControllerName)
	}
	return nil
}

// withoutExplained drops the instances that the database explains. The next sync replaces them, so they must
// not count against a later edit.
func (c *Controller) withoutExplained(ctx context.Context, foreign []unknownInstance) ([]unknownInstance, error) {
	if len(foreign) == 0 {
		return nil, nil
	}
	var stored []*atlas.LoadBalancer
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		stored, _, err = atlas.LoadBalancers.List(r, store.Query{})
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("list load balancers: %w", err)
	}
	return slices.DeleteFunc(foreign, func(in unknownInstance) bool { return slices.ContainsFunc(stored, in.isExplainedBy) }), nil
}

func wasDeleted(r store.Reader, uid string) (bool, error) {
	_, err := r.Blob(tombstoneBlobs + uid)
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return false, fmt.Errorf("check whether load balancer %s was deleted: %w", uid, err)
	}
	return err == nil, nil
}

// compare returns the stored load balancer of the record's name, if any, and whether the record replaces it.
func (rec record) compare(r store.Reader) (stored *atlas.LoadBalancer, newer bool, err error) {
	if deleted, err := wasDeleted(r, rec.UID); deleted || err != nil {
		return nil, false, err
	}
	stored, err = atlas.Lookup(r, atlas.LoadBalancers, rec.Name)
	if err != nil {
		return nil, false, err
	}
	return stored, stored == nil || rec.supersedes(stored), nil
}

// supersedes compares edits first, because the server may have moved an outdated spec to other hosts since.
func (rec record) supersedes(stored *atlas.LoadBalancer) bool {
	return cmp.Or(cmp.Compare(rec.SpecRevision, stored.Status.SpecRevision), cmp.Compare(rec.Revision, stored.Status.Revision)) > 0
}

// removePredecessors removes the load balancers that must have been deleted before the record got their address.
func (rec record) removePredecessors(tx store.Tx) error {
	others, err := atlas.FindLoadBalancers(tx, atlas.ByAddress, rec.Spec.Address.String())
	for _, other := range others {
		if other.Name != rec.Name && rec.supersedes(other) {
			err = errors.Join(err, remove(tx, other))
		}
	}
	return err
}

func (rec record) restore(tx store.Tx) error {
	stored, newer, err := rec.compare(tx)
	if !newer {
		return err
	}
	lb := rec.loadBalancer()
	save := atlas.LoadBalancers.Create
	switch {
	case stored == nil:
	case stored.UID == rec.UID:
		lb.Metadata = stored.Metadata
		save = atlas.LoadBalancers.Update
		err = addresses.ReleaseBalancer(tx, stored)
	default:
		err = remove(tx, stored)
	}
	if err != nil {
		return fmt.Errorf("replace the stored version: %w", err)
	}
	if err := rec.removePredecessors(tx); err != nil {
		return fmt.Errorf("free %s: %w", rec.Spec.Address, err)
	}
	if err := addresses.ReclaimBalancer(tx, lb); err != nil {
		return err
	}
	return save(tx, lb)
}

// remove frees the addresses of lb and removes it from the store.
func remove(tx store.Tx, lb *atlas.LoadBalancer) error {
	if err := addresses.ReleaseBalancer(tx, lb); err != nil {
		return fmt.Errorf("release addresses: %w", err)
	}
	if err := tx.PutBlob(tombstoneBlobs+lb.UID, []byte(lb.Name)); err != nil {
		return fmt.Errorf("record the deletion: %w", err)
	}
	lb.Status.Instances = nil
	atlas.RemoveFinalizer(&lb.Metadata)
	if err := atlas.LoadBalancers.Update(tx, lb); err != nil {
		return fmt.Errorf("remove the finalizer: %w", err)
	}
	return Delete(tx, lb.Name)
}
