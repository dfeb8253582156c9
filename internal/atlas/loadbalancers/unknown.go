package loadbalancers

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// unknownOn returns the foreign instances on a host that the database lacks or contradicts. The undecided ones
// are sent back unchanged, and only to that host, so a false report cannot configure another. The deleting
// ones have been deleted, but may still be serving.
func (c *Controller) unknownOn(r store.Reader, host string) (undecided, deleting []unknownInstance, _ error) {
	c.mu.Lock()
	foreign := c.foreign[host]
	reports, hasReported := c.reports[host]
	c.mu.Unlock()
	if len(foreign) == 0 {
		return nil, nil, nil
	}
	stored, _, err := atlas.LoadBalancers.List(r, store.Query{})
	if err != nil {
		return nil, nil, fmt.Errorf("list load balancers: %w", err)
	}
	for _, in := range foreign {
		config := in.config
		adopted := slices.ContainsFunc(stored, in.isExplainedBy)
		running := slices.ContainsFunc(reports, func(report metalv1.LoadBalancerReport) bool { return report.ID == config.ID })
		deleted, err := wasDeleted(r, config.ID)
		switch {
		case err != nil:
			return nil, nil, err
		case adopted:
		case !deleted:
			undecided = append(undecided, in)
		case running || !hasReported:
			deleting = append(deleting, in)
		}
	}
	return undecided, deleting, nil
}

// recordUnknown lists the unknown instances of a host in its status, which reserves and routes their addresses.
// It opens no write transaction if the status is current.
func (c *Controller) recordUnknown(ctx context.Context, name string) error {
	var changed *atlas.Host
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		changed, err = c.withUnknown(r, name)
		return err
	})
	if changed == nil {
		return err
	}
	return c.Store.Update(ctx, func(tx store.Tx) error {
		host, err := c.withUnknown(tx, name)
		if host == nil {
			return err
		}
		return atlas.Hosts.Update(tx, host)
	})
}

// withUnknown returns the named host with its current unknown instances, or nil if there is nothing to update.
func (c *Controller) withUnknown(r store.Reader, name string) (*atlas.Host, error) {
	host, err := atlas.Lookup(r, atlas.Hosts, name)
	if host == nil {
		return nil, err
	}
	undecided, deleting, err := c.unknownOn(r, name)
	if err != nil {
		return nil, err
	}
	var entries []atlasv1.UnknownLoadBalancer
	for i, in := range slices.Concat(undecided, deleting) {
		entries = append(entries, atlasv1.UnknownLoadBalancer{
			ID: in.config.ID, Addresses: []netip.Addr{in.config.MeshIPv4, in.config.Address}, Deleting: i >= len(undecided),
		})
	}
	if resource.EqualJSON(entries, host.Status.UnknownLoadBalancers) {
		return nil, nil
	}
	host.Status.UnknownLoadBalancers = entries
	return host, nil
}

// reconcileUnknown keeps a difference for each unknown load balancer, and carries out its resolution.
func (c *Controller) reconcileUnknown(ctx context.Context, _ string) (reconcile.Result, error) {
	var hosts []*atlas.Host
	var recorded []*differences.Difference
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		if hosts, _, err = atlas.Hosts.List(r, store.Query{}); err != nil {
			return fmt.Errorf("list hosts: %w", err)
		}
		recorded, err = differences.List(r, kind)
		return err
	})
	if err != nil {
		return reconcile.Result{}, err
	}
	hosts = slices.DeleteFunc(hosts, func(h *atlas.Host) bool { return len(h.Status.UnknownLoadBalancers) == 0 })
	if len(hosts)+len(recorded) == 0 {
		return reconcile.Result{}, nil
	}
	// A finding that is based on only some of the copies would discard a pending resolution.
	awaited := func(h *atlas.Host) bool { return atlas.HostResponds(h) && !c.hasRead(h.Name) }
	if slices.ContainsFunc(hosts, awaited) {
		return reconcile.Result{After: unknownPoll}, nil
	}
	for _, host := range hosts {
		if c.hasRead(host.Name) {
			err = errors.Join(err, c.recordUnknown(ctx, host.Name))
		}
	}
	resolveErr := c.Store.Update(ctx, func(tx store.Tx) error {
		if err := c.resolveAll(tx, hosts); err != nil {
			return err
		}
		return settleUnreported(tx, recorded, hosts)
	})
	return reconcile.Result{After: unknownPoll}, errors.Join(err, resolveErr)
}

// hasRead reports whether the configuration of a host has been read since the server started.
func (c *Controller) hasRead(host string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, read := c.foreign[host]
	return read
}

// settleUnreported deletes the differences of the load balancers that none of hosts lists as unknown, and
// fails the resolutions of those that only unreachable hosts list.
func settleUnreported(tx store.Tx, recorded []*differences.Difference, hosts []*atlas.Host) (err error) {
	hostsOf := map[string][]*atlas.Host{}
	for _, host := range hosts {
		for _, lb := range host.Status.UnknownLoadBalancers {
			hostsOf[lb.ID] = append(hostsOf[lb.ID], host)
		}
	}
	for _, d := range recorded {
		object := d.Status.Object
		listing := hostsOf[object.Name]
		switch {
		case len(listing) == 0:
			err = errors.Join(err, differences.Clear(tx, object))
		case d.Spec.Resolution != "" && !slices.ContainsFunc(listing, atlas.HostResponds):
			cause := fmt.Errorf("host %s does not respond; try again once it does, or delete it", listing[0].Name)
			err = errors.Join(err, differences.Fail(tx, object, cause))
		}
	}
	return err
}

// resolveAll resolves each unknown load balancer of hosts.
func (c *Controller) resolveAll(tx store.Tx, hosts []*atlas.Host) error {
	byID := map[string]unknownBalancer{}
	for _, host := range hosts {
		undecided, _, err := c.unknownOn(tx, host.Name)
		if err != nil {
			return err
		}
		for _, in := range undecided {
			if in.record != nil {
				in.record = new(*in.record) // fit may change it
			}
			byID[in.config.ID] = append(byID[in.config.ID], in)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(byID)) {
		if err := c.resolve(tx, byID[id]); err != nil {
			return fmt.Errorf("resolve unknown load balancer %s: %w", id, err)
		}
	}
	return nil
}

// resolve records the difference of u, and carries out its resolution if it has one.
func (c *Controller) resolve(tx store.Tx, u unknownBalancer) error {
	stored, err := u.stored(tx)
	if err != nil {
		return err
	}
	var finding meta.Finding
	if stored != nil {
		finding = c.changedFinding(u, stored)
	} else if finding, err = c.finding(tx, u); err != nil {
		return err
	}
	resolution, err := differences.Record(tx, finding)
	switch {
	case err != nil || resolution == "":
		return err
	case resolution == meta.ResolutionAccept:
		err = u.latest().record.restore(tx)
	case stored != nil:
		err = reassert(tx, stored)
	default:
		err = tx.PutBlob(tombstoneBlobs+finding.Object.Name, []byte(finding.Object.Name))
	}
	if err != nil {
		return fmt.Errorf("carry out the resolution %s: %w", resolution, err)
	}
	return differences.Clear(tx, finding.Object)
}
