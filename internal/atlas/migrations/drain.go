package migrations

import (
	"context"
	"fmt"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// drainConcurrency is how many VMs a drain moves at a time.
	drainConcurrency = 2
	// maxDetails is how many VMs the Drained condition describes.
	maxDetails = 8
)

// drain reconciles a host's spec.drain. A completed migration wakes it, by changing the host's
// allocation. Anything else that a VM waits for is polled.
func (c *Controller) drain(ctx context.Context, name string) (result reconcile.Result, err error) {
	host, err := atlas.Load(ctx, c.Store, atlas.Hosts, name)
	if host == nil {
		return result, err
	}
	if !host.Spec.Drain && meta.FindCondition(host.Status.Conditions, atlasv1.ConditionDrained) == nil {
		return result, nil
	}
	err = c.Store.Update(ctx, func(tx store.Tx) error {
		host, err := atlas.Lookup(tx, atlas.Hosts, name)
		if host == nil {
			return err
		}
		if !host.Spec.Drain {
			atlas.RemoveCondition(&host.Status.Readiness, atlasv1.ConditionDrained)
			return atlas.SaveHost(tx, host)
		}
		// Store the condition first: its age separates this drain's failures from earlier ones.
		if meta.FindCondition(host.Status.Conditions, atlasv1.ConditionDrained) == nil {
			atlas.SetCondition(&host.Status.Readiness, atlasv1.ConditionDrained, false, "", "")
			if err := atlas.SaveHost(tx, host); err != nil {
				return err
			}
		}
		report, err := (&starter{Controller: c, tx: tx}).evacuate(host)
		if err != nil {
			return err
		}
		if !report.empty() {
			result.After = waitPoll
		}
		reason, message := report.describe()
		atlas.SetCondition(&host.Status.Readiness, atlasv1.ConditionDrained, report.empty(), reason, message)
		// host is still current: the only host that starting a migration updates is the destination.
		return atlas.SaveHost(tx, host)
	})
	return result, err
}

// drainReport describes the VMs, volumes and load balancers that remain on a host.
type drainReport struct {
	remaining, moving      int
	volumes, movingVolumes int
	balancers              int
	details                []string
}

func (r *drainReport) add(vm, detail string) { r.details = append(r.details, vm+": "+detail) }

func (r *drainReport) empty() bool { return r.remaining+r.volumes+r.balancers == 0 }

func (r *drainReport) describe() (reason, message string) {
	if r.empty() {
		return "Empty", "the host has no VMs"
	}
	reason = "Migrating"
	if r.moving+r.movingVolumes == 0 {
		reason = atlasv1.ReasonDrainWaiting
	}
	counts := fmt.Sprintf("VMs remaining: %d, moving: %d", r.remaining, r.moving)
	if r.volumes > 0 {
		counts += fmt.Sprintf(". Volumes remaining: %d", r.volumes)
	}
	shown := r.details[:min(len(r.details), maxDetails)]
	parts := append([]string{counts}, shown...)
	if more := len(r.details) - maxDetails; more > 0 {
		parts = append(parts, fmt.Sprintf("%d more are waiting", more))
	}
	return reason, strings.Join(parts, ". ")
}

func countMoving(vms []*atlas.VM) (n int) {
	for _, vm := range vms {
		if vm.Status.Migration != "" {
			n++
		}
	}
	return n
}

// evacuate starts as many migrations from host as it may. Unlike other migrations, these are created
// only once they can start, so stopping a drain leaves nothing behind.
func (s *starter) evacuate(host *atlas.Host) (*drainReport, error) {
	vms, err := atlas.FindVMs(s.tx, atlas.ByHost, host.Name)
	if err != nil {
		return nil, err
	}
	balancers, err := atlas.FindLoadBalancers(s.tx, atlas.ByHost, host.Name)
	if err != nil {
		return nil, err
	}
	r := &drainReport{remaining: len(vms) + len(host.Status.UnknownVMs), balancers: len(balancers) + len(host.Status.UnknownLoadBalancers)}
	if !r.empty() && !atlas.HostResponds(host) {
		r.details = append(r.details, unreachable(host.Name))
	}
	free := drainConcurrency - countMoving(vms)
	for _, vm := range vms {
		m, err := Unfinished(s.tx, vm)
		switch {
		case err != nil:
			return nil, err
		case m != nil:
		case immovable(vm) != "":
			r.add(vm.Name, "it "+immovable(vm))
			continue
		case vm.Status.Host != host.Name:
			r.add(vm.Name, "it is still being created")
			continue
		case free <= 0 || !atlas.HostResponds(host):
			continue
		default:
			m = newMigration(vm, atlasv1.ReasonDrain)
			waitFor, err := s.start(m, vm, host)
			if err != nil {
				return nil, err
			}
			if waitFor != "" {
				r.add(vm.Name, waitFor)
				continue
			}
			if err := atlas.Migrations.Create(s.tx, m); err != nil {
				return nil, err
			}
			free--
		}
		if active(m) {
			r.moving++
		}
		r.add(vm.Name, fmt.Sprintf("migration %s: %s", m.Name, message(m)))
	}
	for _, vm := range host.Status.UnknownVMs {
		r.add(vm.ID, "the server does not know this VM and cannot move it; "+differences.Hint(atlas.UnknownReference(host.Name, vm.ID)))
	}
	for _, lb := range balancers {
		r.add("load balancer "+lb.Name, "waiting until another host can serve it")
	}
	for _, lb := range host.Status.UnknownLoadBalancers {
		r.add("load balancer "+lb.ID, atlas.DescribeUnknownBalancer(lb))
	}
	return r, r.addVolumes(s.tx, host)
}

// addVolumes adds the volumes of host. Each leaves with its VM, or is moved by the volume controller.
func (r *drainReport) addVolumes(view store.Reader, host *atlas.Host) error {
	stored, err := atlas.FindVolumes(view, atlas.ByHost, host.Name)
	if err != nil {
		return err
	}
	r.volumes = len(stored) + len(host.Status.UnknownVolumes)
	for _, v := range stored {
		ready := atlas.ReadyCondition(v.Status.Readiness)
		if ready.Message != "" {
			r.add("volume "+v.Name, ready.Message)
		}
		// The volume controller may have yet to notice the drain, or that the VM has left.
		aboutToMove := ready.Status == meta.ConditionTrue && r.remaining == 0
		if aboutToMove || volumes.Moving(v) {
			r.movingVolumes++
		}
	}
	for _, v := range host.Status.UnknownVolumes {
		r.add("volume "+v.ID, "the server does not use this volume and cannot move it; "+differences.Hint(atlas.UnknownVolumeReference(host.Name, v.ID)))
	}
	return nil
}
