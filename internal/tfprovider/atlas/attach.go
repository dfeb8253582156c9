package atlas

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

// ModifyPlan marks the public address as unknown if its source changes.
func (r *vmResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if req.State.Raw.IsNull() || req.Plan.Raw.IsNull() {
		return
	}
	for _, name := range []string{"address_pool", "reserved_address"} {
		var planned, stored types.String
		resp.Diagnostics.Append(req.Plan.GetAttribute(ctx, path.Root(name), &planned)...)
		resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root(name), &stored)...)
		if !planned.Equal(stored) {
			resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root("public_ipv4"), types.StringUnknown())...)
		}
	}
}

// changeAddress requests the public address that m describes, waits for it, and completes m.
func (r *vmResource) changeAddress(ctx context.Context, m, old *vmModel) error {
	n := m.spec().Network
	if n.AddressPool == "" && n.ReservedAddress == "" && old.ReservedAddress.ValueString() != "" {
		n.AddressPool = atlasv1.NoAddressPool
	}
	spec := map[string]any{"network": map[string]any{"addressPool": n.AddressPool, "reservedAddress": n.ReservedAddress}}
	started := time.Now()
	err := poll(ctx, requestTimeout, func(ctx context.Context) error {
		err := vms(r.client).patch(ctx, m.ref(), map[string]any{}, spec)
		if client.IsConflict(err) && time.Since(started) < stallTimeout {
			return pending("%s", err) // the same apply may be about to detach the address from another VM
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("change the public address: %w", err)
	}
	return poll(ctx, createTimeout, func(ctx context.Context) error {
		vm, err := vms(r.client).find(ctx, m.ref())
		if err != nil {
			return err
		}
		if vm == nil {
			return fmt.Errorf("%s no longer exists", m.Name)
		}
		holds := func(conditionType string) bool {
			c := meta.FindCondition(vm.Status.Conditions, conditionType)
			return c != nil && c.Status == meta.ConditionTrue && vm.Status.ObservedGeneration >= vm.Metadata.Generation
		}
		notReady := fmt.Errorf("the address was requested, but the VM is not ready: %s", readyMessage(vm.Status.Readiness))
		switch {
		case holds(meta.ConditionReady):
			m.complete(vm)
			return nil
		case holds(meta.ConditionStalled):
			return notReady
		}
		return pendingError{notReady}
	})
}
