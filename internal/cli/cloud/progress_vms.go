package cloud

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/ui"
)

// watchVMs follows the tenant's VMs, which have no machines while they wait for their image. It ignores
// errors, because the outcome of the wait does not depend on it.
func (f follower) watchVMs(ctx context.Context, send func(ui.Update)) error {
	for e, err := range client.VirtualMachines(f.client).Watch(ctx, client.WatchOptions{Selector: cloudv1.LabelTenant + "=" + f.name}) {
		if err != nil {
			break
		}
		if e.Type != meta.Bookmark {
			send(func(time.Time) []ui.Note { return f.observeVM(&e.Object, e.Type == meta.Deleted) })
		}
	}
	return nil
}

// observeVM records the progress of the image that vm waits for. VMs with one image share one line.
func (p *progress) observeVM(vm *atlasv1.VirtualMachine, deleted bool) []ui.Note {
	ready := meta.FindCondition(vm.Status.Conditions, meta.ConditionReady)
	if deleted || ready == nil || ready.Reason != atlasv1.ReasonImageNotReady {
		delete(p.images, vm.Spec.Image)
		return nil
	}
	if p.images[vm.Spec.Image] == ready.Message {
		return nil
	}
	p.images[vm.Spec.Image] = ready.Message
	return []ui.Note{{Text: ready.Message}}
}

func (p *progress) imageLines(frame string) (lines []string) {
	for _, name := range slices.Sorted(maps.Keys(p.images)) {
		lines = append(lines, "  "+frame+" "+p.images[name])
	}
	return lines
}

// vmFailure returns why the last apply could not create a VM or its address, or "". That takes a missing
// image, pool or host, which retries rarely cure.
func (p *progress) vmFailure() string {
	failed := func(r cloudv1.ApplyResource) bool {
		return r.State == "failed" && strings.HasPrefix(r.Address, "atlas_")
	}
	if p.apply == nil || p.apply.Result != "failed" || !slices.ContainsFunc(p.apply.Resources, failed) {
		return ""
	}
	return cmp.Or(p.apply.Error, "the apply failed")
}

// endpointFailure returns why the load balancer that the VMs need has no address, or "".
func (p *progress) endpointFailure() string {
	if p.tenant == nil {
		return ""
	}
	applied := meta.FindCondition(p.tenant.Status.Conditions, cloudv1.ConditionApplied)
	if applied == nil || applied.Reason != cloudv1.ReasonNoEndpoint {
		return ""
	}
	return applied.Message
}
