package controller

import (
	"context"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// Client answers a client for a tenant's machine, with an administrator's certificate. Close it.
func (c *Credentials) Client(ctx context.Context, m *cloud.Machine) (*machineapi.Client, error) {
	creds, err := c.talos(ctx, m.Labels[cloud.LabelTenant])
	if err != nil {
		return nil, err
	}
	return c.dialer.DialSecured(m.Spec.ManagementAddress, creds)
}

// boot is Client for the boot that the machine runs now; see [machineapi.Dialer.DialBoot].
func (c *Credentials) boot(ctx context.Context, m *cloud.Machine) (*machineapi.Client, error) {
	creds, err := c.talos(ctx, m.Labels[cloud.LabelTenant])
	if err != nil {
		return nil, err
	}
	return c.dialer.DialBoot(m.Spec.ManagementAddress, creds)
}

// members returns a Members that uses the same secrets and dialer.
func (c *Credentials) members() Members { return talosMembers{secrets: c.source, dialer: c.dialer} }
