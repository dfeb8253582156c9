package vms

import (
	"context"
	"maps"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// recompareAfter is how long an unchanged report is assumed to still match the store.
const recompareAfter = time.Minute

// hostReport is what a host last reported, and what was last compared with the store. The maps are
// keyed by ID and never modified. They are nil before the first report.
type hostReport struct {
	latest, compared map[string]metalv1.VMReport
	comparedAt       time.Time
	// ready, responds and uid describe the host as it was at the last comparison.
	ready, responds bool
	uid             string
}

// Observe records a host's report of its VMs, and queues those whose status differs from it.
// It does not block.
func (c *Controller) Observe(host string, vms []metalv1.VMReport) {
	latest := make(map[string]metalv1.VMReport, len(vms))
	for _, vm := range vms {
		latest[vm.ID] = vm
	}
	c.mu.Lock()
	r := c.reportOf(host)
	r.latest = latest
	due := r.due()
	c.mu.Unlock()
	if due {
		c.wake(reportsName, host)
	}
}

// awaitReports returns a reason to wait until each Ready host has reported once since the server
// started, and the zero verdict from then on. The store may have been restored from a backup, and
// then lacks VMs and addresses that hosts have. An unreachable host soon stops being Ready.
func (c *Controller) awaitReports(ctx context.Context) (v verdict, err error) {
	if c.allReported.Load() {
		return v, nil
	}
	var hosts []*atlas.Host
	err = c.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		hosts, _, err = atlas.Hosts.List(r, store.Query{})
		return err
	})
	if err != nil {
		return v, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, host := range hosts {
		if r := c.reports[host.Name]; atlas.HostResponds(host) && (r == nil || r.latest == nil) {
			return waiting(paceFast, meta.ReasonReconciling, "the server has just started; waiting for each host to report or time out"), nil
		}
	}
	c.allReported.Store(true)
	return v, nil
}

// reportOf returns the entry for host, which it creates if necessary. The caller holds c.mu.
func (c *Controller) reportOf(host string) *hostReport {
	if c.reports[host] == nil {
		c.reports[host] = &hostReport{}
	}
	return c.reports[host]
}

func (r *hostReport) due() bool {
	return r.latest != nil && (r.compared == nil || time.Since(r.comparedAt) >= recompareAfter || !maps.EqualFunc(r.latest, r.compared, equalReports))
}

func equalReports(a, b metalv1.VMReport) bool {
	x, y := &a.Observed, &b.Observed
	sameGenerations := a.Generation == b.Generation && x.Generation == y.Generation && x.RestartGeneration == y.RestartGeneration
	sameState := x.State == y.State && x.Phase == y.Phase && (x.Error == nil) == (y.Error == nil) && x.BootFailure == y.BootFailure
	samePending := x.RestartRequired == y.RestartRequired && x.SSHKeysPending == y.SSHKeysPending
	sameManifest := a.ManifestSequence == b.ManifestSequence
	sameAddresses := slices.EqualFunc(x.Interfaces, y.Interfaces, func(a, b metalv1.GuestInterface) bool {
		return a.MAC == b.MAC && slices.Equal(a.Addresses, b.Addresses)
	})
	return sameGenerations && sameState && sameAddresses && samePending && sameManifest && equalTimes(x.StartedAt, y.StartedAt)
}

func equalTimes(a, b *time.Time) bool {
	if a == nil || b == nil {
		return a == b
	}
	return a.Equal(*b)
}

// compareReport wakes the VMs that are affected by a change in a host's readiness or report.
func (c *Controller) compareReport(ctx context.Context, name string) (reconcile.Result, error) {
	return reconcile.Result{}, c.cfg.Store.View(ctx, func(r store.Reader) error {
		host, err := atlas.Lookup(r, atlas.Hosts, name)
		if err != nil {
			return err
		}
		ready, responds, uid := false, false, ""
		if host != nil {
			ready, responds, uid = atlas.HostReady(host), atlas.HostResponds(host), host.UID
		}
		c.mu.Lock()
		last := *c.reportOf(name)
		c.mu.Unlock()
		all := host == nil || uid != last.uid || ready != last.ready || responds != last.responds
		if !all && !last.due() {
			return nil
		}
		if err := c.wakeAffected(r, name, last, all); err != nil {
			return err
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		report := c.reportOf(name)
		report.compared = last.latest
		report.comparedAt = time.Now()
		report.ready = ready
		report.responds = responds
		report.uid = uid
		if host == nil {
			delete(c.reports, name)
		}
		return nil
	})
}

// affects reports whether the latest report says anything new about vm, whose ID on the host is id.
func (r *hostReport) affects(vm *atlas.VM, id string) bool {
	now, found := r.latest[id]
	if !found {
		return vm.Status.State != atlasv1.StateLost
	}
	before, known := r.compared[id]
	newGeneration := known && now.Generation != before.Generation
	outdated := now.ManifestSequence > vm.Status.Manifest.Sequence
	return newGeneration || outdated || differs(vm, &now.Observed)
}

// wakeAffected queues the VMs on host that report says something new about, or every VM with a
// reservation there if all is set. It also queues Lost and unplaced VMs that have turned up in the report.
func (c *Controller) wakeAffected(r store.Reader, host string, report hostReport, all bool) error {
	vms, err := atlas.FindVMs(r, atlas.ByHost, host)
	if err != nil {
		return err
	}
	unexpected := maps.Clone(report.latest)
	for _, vm := range vms {
		id := atlas.MetalID(&vm.Metadata)
		delete(unexpected, id)
		if all || (vm.Status.Host == host && report.affects(vm, id)) {
			c.wakeVM(vm.Name)
		}
	}
	for id := range unexpected {
		vm, err := atlas.LookupByMetalID(r, id)
		if err != nil {
			return err
		}
		if vm != nil && (vm.Status.State == atlasv1.StateLost || vm.Status.Host == "") {
			c.wakeVM(vm.Name)
		}
	}
	return nil
}

// reportersOf returns the hosts that report the VM with the given ID, other than except.
func (c *Controller) reportersOf(id, except string) (hosts []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for name, report := range c.reports {
		if _, found := report.latest[id]; found && name != except {
			hosts = append(hosts, name)
		}
	}
	return hosts
}

// isReported reports whether any host has vm. That is so for an unplaced VM if the database was
// restored from a backup that predates the placement.
func (c *Controller) isReported(vm *atlas.VM) bool {
	return len(c.reportersOf(atlas.MetalID(&vm.Metadata), "")) > 0
}
