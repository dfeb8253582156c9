package atlas

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/resource"
)

// disruptiveBatch returns the batch for a command that can interrupt VMs. Its -l and --all skip the VMs of
// tenants, because the command neither drains their Nodes nor preserves etcd's quorum.
func (a *app) disruptiveBatch(cmd *cobra.Command) resource.Batch {
	include := cmd.Flags().Bool("include-tenants", false, "with -l or --all, also select the VMs of tenants, which can take their clusters down")
	narrow := func(ctx context.Context, c *client.Client, targets []resource.Target) ([]resource.Target, error) {
		if *include {
			return targets, nil
		}
		return a.skipTenantVMs(ctx, c, targets)
	}
	return resource.Batch{Disruptive: true, Narrow: narrow, Risks: tenantRisks}
}

// tenantRisks maps the name of each VM of a tenant to a warning.
func tenantRisks(ctx context.Context, c *client.Client) (map[string]string, error) {
	tenants, err := tenantsByVM(ctx, c)
	if err != nil {
		return nil, err
	}
	risks := map[string]string{}
	for vm, tenant := range tenants {
		if tenant != "" {
			risks[vm] = "it belongs to tenant " + tenant + ", and interrupting it can take that cluster down"
		}
	}
	return risks, nil
}

func (a *app) skipTenantVMs(ctx context.Context, c *client.Client, targets []resource.Target) (kept []resource.Target, _ error) {
	tenants, err := tenantsByVM(ctx, c)
	if err != nil {
		return nil, err
	}
	for _, t := range targets {
		if tenant := tenants[t.Name]; tenant != "" {
			a.Notef("%s skipped: it belongs to tenant %s\n", t, tenant)
		} else {
			kept = append(kept, t)
		}
	}
	if len(kept) == 0 {
		return nil, errors.New("all selected VMs belong to tenants; change their machines or node groups instead, " +
			"or pass --include-tenants to risk an outage")
	}
	return kept, nil
}

// tenantsByVM maps the name of each VM to its tenant, or to "". A VM that an operator has registered as a
// machine has no label, and is recognized by its address.
func tenantsByVM(ctx context.Context, c *client.Client) (map[string]string, error) {
	machines, err := client.Machines(c).List(ctx, client.ListOptions{})
	if err != nil {
		return nil, fmt.Errorf("list machines: %w", err)
	}
	byAddress := map[string]string{}
	for _, m := range machines.Items {
		if address, err := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress); err == nil {
			byAddress[address.Host] = m.Metadata.Labels[cloudv1.LabelTenant]
		}
	}
	vms, err := client.VirtualMachines(c).List(ctx, client.ListOptions{})
	if err != nil {
		return nil, fmt.Errorf("list VMs: %w", err)
	}
	tenants := map[string]string{}
	for _, vm := range vms.Items {
		tenant := vm.Metadata.Labels[cloudv1.LabelTenant]
		for _, address := range append(bridgedAddresses(&vm.Status), vm.Status.PublicIPv4) {
			tenant = cmp.Or(tenant, byAddress[address.String()])
		}
		tenants[vm.Metadata.Name] = tenant
	}
	return tenants, nil
}
