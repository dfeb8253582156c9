package api

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// validatePatchedAddresses rejects a change after which patches assign an address that is in use outside
// the tenant. Package cloud finds the conflicts within it.
func (v validator) validatePatchedAddresses(tx *resource.Tx, before, after tenantSnapshot, at *field.Path) (field.ErrorList, error) {
	addressesOf := func(t tenantSnapshot) map[netip.Addr]bool {
		return cloud.PatchedAddresses(v.rulesIn(tx), t.tenant, t.groups, t.patches, t.machines)
	}
	assigned := addressesOf(after)
	if len(assigned) == 0 {
		return nil, nil
	}
	for a := range addressesOf(before) {
		delete(assigned, a)
	}
	for _, a := range slices.SortedFunc(maps.Keys(assigned), netip.Addr.Compare) {
		user, err := outsideUser(tx, after.tenant.Name, a, assigned[a])
		if err != nil {
			return nil, fmt.Errorf("find the user of %s: %w", a, err)
		}
		if user != "" {
			return field.ErrorList{field.Forbidden(at, fmt.Sprintf("a patch assigns %s, which is in use by %s", a, user))}, nil
		}
	}
	return nil, nil
}

// outsideUser describes what uses host outside a tenant, or returns "". An unassigned machine counts only if
// the address is for a running one. Otherwise it may be the machine that the address is meant for.
func outsideUser(r store.Reader, tenant string, host netip.Addr, forRunning bool) (string, error) {
	address := cloudv1.MachineAddress{Host: host.String(), Port: cloudv1.DefaultTalosPort}.String()
	vipTenant, errVIP := cloud.VIPOwner(r, address)
	group, errGroup := addressOwner(r, address, "")
	if err := errors.Join(errVIP, errGroup); err != nil {
		return "", err
	}
	groupTenant, _ := cloud.SplitName(group)
	for _, owner := range []string{vipTenant, groupTenant} {
		if owner != "" && owner != tenant {
			return fmt.Sprintf("tenant %q", owner), nil
		}
	}
	m, err := machineAt(r, address)
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	if err != nil || cloud.Assigned(m) || !forRunning {
		return "", err
	}
	return "an unassigned machine", nil
}
