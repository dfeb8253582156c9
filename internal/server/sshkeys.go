package server

import (
	"context"

	atlasv1 "freehold.dev/freehold/api/atlas"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/resource"
)

// keyOwner returns the user of a request. The runs of a tenant have a name that no user can have, so
// their VMs get no saved keys.
func keyOwner(ctx context.Context) vms.Caller {
	p := identity.FromContext(ctx)
	if p == nil {
		return vms.Caller{}
	}
	return vms.Caller{Name: p.User, UID: p.UID, Admin: p.Role == identity.RoleAdmin}
}

// withSavedKeys gives new VMs the saved SSH keys of the user who creates them.
func withSavedKeys(d *vmDefinition) *vmDefinition {
	setDefaults := d.Default
	d.Default = func(ctx context.Context, c *resource.Change[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]) error {
		if err := setDefaults(ctx, c); err != nil {
			return err
		}
		return vms.ApplySavedKeys(c, keyOwner(ctx))
	}
	return d
}

// deletingSavedKeys deletes saved SSH keys together with their user.
func deletingSavedKeys(d *resource.Definition[identityv1.UserSpec, identityv1.UserStatus]) resource.Kind {
	afterWrite := d.AfterWrite
	d.AfterWrite = func(ctx context.Context, c *resource.Change[identityv1.UserSpec, identityv1.UserStatus]) error {
		if err := afterWrite(ctx, c); err != nil || !c.Removed {
			return err
		}
		return vms.DeleteSSHKeys(c.Tx, c.Name)
	}
	return d
}
