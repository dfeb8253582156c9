package client

import (
	"context"
	"encoding/json"
	"net/http"
	"net/url"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	notifyv1 "freehold.dev/freehold/api/notify"
)

const api = "/api/v1"

func tenantPath(tenant string) string { return api + "/tenants/" + url.PathEscape(tenant) }

// APIResources returns the kinds that the server serves.
func (c *Client) APIResources(ctx context.Context) ([]meta.APIResource, error) {
	return fetchItems[meta.APIResource](ctx, c, meta.DiscoveryPath, nil)
}

// Schema decodes the JSON Schema of a kind into out.
func (c *Client) Schema(ctx context.Context, kind *meta.APIResource, out any) error {
	return c.do(ctx, request{Method: http.MethodGet, Path: kind.SchemaPath}, out)
}

// Objects returns the untyped collection at path; see [meta.APIResource.CollectionPath].
func Objects(c *Client, path string) Collection[json.RawMessage, json.RawMessage] {
	return Collection[json.RawMessage, json.RawMessage]{c: c, path: path}
}

// Tenants returns the collection of tenants.
func Tenants(c *Client) Collection[cloudv1.TenantSpec, cloudv1.TenantStatus] {
	return Collection[cloudv1.TenantSpec, cloudv1.TenantStatus]{c: c, path: api + "/tenants"}
}

// NodeGroups returns the collection of a tenant's node groups.
func NodeGroups(c *Client, tenant string) Collection[cloudv1.NodeGroupSpec, cloudv1.NodeGroupStatus] {
	return Collection[cloudv1.NodeGroupSpec, cloudv1.NodeGroupStatus]{c: c, path: tenantPath(tenant) + "/node-groups"}
}

// ConfigPatches returns the collection of a tenant's config patches.
func ConfigPatches(c *Client, tenant string) Collection[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus] {
	return Collection[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus]{c: c, path: tenantPath(tenant) + "/patches"}
}

// Machines returns the collection of all machines. It can delete only unassigned ones.
func Machines(c *Client) Collection[cloudv1.MachineSpec, cloudv1.MachineStatus] {
	return Collection[cloudv1.MachineSpec, cloudv1.MachineStatus]{c: c, path: machinesPath}
}

// TenantMachines returns the collection of a tenant's machines.
func TenantMachines(c *Client, tenant string) Collection[cloudv1.MachineSpec, cloudv1.MachineStatus] {
	return Collection[cloudv1.MachineSpec, cloudv1.MachineStatus]{c: c, path: tenantPath(tenant) + "/machines"}
}

// Providers returns the read-only collection of provider modules.
func Providers(c *Client) Collection[cloudv1.ProviderSpec, cloudv1.ProviderStatus] {
	return Collection[cloudv1.ProviderSpec, cloudv1.ProviderStatus]{c: c, path: api + "/providers"}
}

// Rollouts returns the collection of rollouts.
func Rollouts(c *Client) Collection[hubv1.RolloutSpec, hubv1.RolloutStatus] {
	return Collection[hubv1.RolloutSpec, hubv1.RolloutStatus]{c: c, path: api + "/rollouts"}
}

// NodeTokens returns the collection of tokens with which nodes join.
func NodeTokens(c *Client) Collection[hubv1.NodeTokenSpec, hubv1.NodeTokenStatus] {
	return Collection[hubv1.NodeTokenSpec, hubv1.NodeTokenStatus]{c: c, path: api + "/node-tokens"}
}

// Secrets returns the collection of secrets for streams. Their values cannot be read.
func Secrets(c *Client) Collection[hubv1.FleetValueSpec, hubv1.FleetValueStatus] {
	return Collection[hubv1.FleetValueSpec, hubv1.FleetValueStatus]{c: c, path: api + "/secrets"}
}

// FleetVariables returns the collection of variables that are set by node selector.
func FleetVariables(c *Client) Collection[hubv1.FleetValueSpec, hubv1.FleetValueStatus] {
	return Collection[hubv1.FleetValueSpec, hubv1.FleetValueStatus]{c: c, path: api + "/fleet-variables"}
}

// Hosts returns the collection of VM hosts.
func Hosts(c *Client) Collection[atlasv1.HostSpec, atlasv1.HostStatus] {
	return Collection[atlasv1.HostSpec, atlasv1.HostStatus]{c: c, path: api + "/hosts"}
}

// HostTokens returns the collection of tokens with which hosts join.
func HostTokens(c *Client) Collection[atlasv1.HostTokenSpec, atlasv1.HostTokenStatus] {
	return Collection[atlasv1.HostTokenSpec, atlasv1.HostTokenStatus]{c: c, path: api + "/host-tokens"}
}

// Images returns the collection of VM images.
func Images(c *Client) Collection[atlasv1.ImageSpec, atlasv1.ImageStatus] {
	return Collection[atlasv1.ImageSpec, atlasv1.ImageStatus]{c: c, path: api + "/images"}
}

// VirtualMachines returns the collection of virtual machines.
func VirtualMachines(c *Client) Collection[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus] {
	return Collection[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]{c: c, path: api + "/virtual-machines"}
}

// VMSnapshots returns the collection of VM snapshots.
func VMSnapshots(c *Client) Collection[atlasv1.VMSnapshotSpec, atlasv1.VMSnapshotStatus] {
	return Collection[atlasv1.VMSnapshotSpec, atlasv1.VMSnapshotStatus]{c: c, path: api + "/vm-snapshots"}
}

// VMBackups returns the collection of VM backups.
func VMBackups(c *Client) Collection[atlasv1.VMBackupSpec, atlasv1.VMBackupStatus] {
	return Collection[atlasv1.VMBackupSpec, atlasv1.VMBackupStatus]{c: c, path: api + "/vm-backups"}
}

// VMBackupPolicies returns the collection of VM backup policies.
func VMBackupPolicies(c *Client) Collection[atlasv1.VMBackupPolicySpec, atlasv1.VMBackupPolicyStatus] {
	return Collection[atlasv1.VMBackupPolicySpec, atlasv1.VMBackupPolicyStatus]{c: c, path: api + "/vm-backup-policies"}
}

// VMRestores returns the collection of VM restores.
func VMRestores(c *Client) Collection[atlasv1.VMRestoreSpec, atlasv1.VMRestoreStatus] {
	return Collection[atlasv1.VMRestoreSpec, atlasv1.VMRestoreStatus]{c: c, path: api + "/vm-restores"}
}

// VMBackupKeys returns the keys that decrypt VM backups. It requires the admin role.
func (c *Client) VMBackupKeys(ctx context.Context) (keys atlasv1.VMBackupKeys, err error) {
	err = c.do(ctx, request{Method: http.MethodGet, Path: api + "/vm-backup-keys"}, &keys)
	return keys, err
}

// AddVMBackupKeys stores the keys of another server, whose backups this one then finds in its blob store. It
// requires the admin role.
func (c *Client) AddVMBackupKeys(ctx context.Context, keys atlasv1.VMBackupKeys) error {
	return c.do(ctx, request{Method: http.MethodPost, Path: api + "/vm-backup-keys", Body: keys}, nil)
}

// Volumes returns the collection of volumes.
func Volumes(c *Client) Collection[atlasv1.VolumeSpec, atlasv1.VolumeStatus] {
	return Collection[atlasv1.VolumeSpec, atlasv1.VolumeStatus]{c: c, path: api + "/volumes"}
}

// StoragePools returns the collection of storage pools.
func StoragePools(c *Client) Collection[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus] {
	return Collection[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus]{c: c, path: api + "/storage-pools"}
}

// Networks returns the collection of bridged networks.
func Networks(c *Client) Collection[atlasv1.NetworkSpec, atlasv1.NetworkStatus] {
	return Collection[atlasv1.NetworkSpec, atlasv1.NetworkStatus]{c: c, path: api + "/networks"}
}

// LoadBalancers returns the collection of load balancers.
func LoadBalancers(c *Client) Collection[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus] {
	return Collection[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus]{c: c, path: api + "/load-balancers"}
}

// AddressPools returns the collection of address pools.
func AddressPools(c *Client) Collection[atlasv1.AddressPoolSpec, atlasv1.AddressPoolStatus] {
	return Collection[atlasv1.AddressPoolSpec, atlasv1.AddressPoolStatus]{c: c, path: api + "/address-pools"}
}

// SSHKeys returns the collection of saved SSH keys.
func SSHKeys(c *Client) Collection[atlasv1.SSHKeySpec, atlasv1.SSHKeyStatus] {
	return Collection[atlasv1.SSHKeySpec, atlasv1.SSHKeyStatus]{c: c, path: api + "/ssh-keys"}
}

// ReservedAddresses returns the collection of reserved addresses.
func ReservedAddresses(c *Client) Collection[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus] {
	return Collection[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus]{c: c, path: api + "/reserved-addresses"}
}

// Migrations returns the collection of VM migrations.
func Migrations(c *Client) Collection[atlasv1.MigrationSpec, atlasv1.MigrationStatus] {
	return Collection[atlasv1.MigrationSpec, atlasv1.MigrationStatus]{c: c, path: api + "/migrations"}
}

// Differences returns the collection of differences between the server's database and what it manages.
func Differences(c *Client) Collection[meta.DifferenceSpec, meta.DifferenceStatus] {
	return Collection[meta.DifferenceSpec, meta.DifferenceStatus]{c: c, path: api + "/differences"}
}

// NotificationChannels returns the collection of notification channels. Their URLs cannot be read.
func NotificationChannels(c *Client) Collection[notifyv1.NotificationChannelSpec, notifyv1.NotificationChannelStatus] {
	return Collection[notifyv1.NotificationChannelSpec, notifyv1.NotificationChannelStatus]{c: c, path: notifyv1.ChannelsPath}
}

// TestNotificationChannel sends a test message, and returns the error of its delivery. It requires the admin role.
func (c *Client) TestNotificationChannel(ctx context.Context, name string) error {
	return c.do(ctx, request{Method: http.MethodPost, Path: notifyv1.ChannelsPath + "/" + url.PathEscape(name) + "/test"}, nil)
}

// Users returns the collection of users.
func Users(c *Client) Collection[identityv1.UserSpec, identityv1.UserStatus] {
	return Collection[identityv1.UserSpec, identityv1.UserStatus]{c: c, path: api + "/users"}
}

// OwnTokensPath is the path of the authenticated user's API tokens. It cannot be watched.
const OwnTokensPath = api + "/auth/tokens"

// Tokens returns the collection of a user's API tokens, which requires the admin role. An empty user
// selects [OwnTokensPath], which any role can access. Use [Client.CreateToken] to create a token.
func Tokens(c *Client, user string) Collection[identityv1.APITokenSpec, identityv1.APITokenStatus] {
	path := OwnTokensPath
	if user != "" {
		path = api + "/users/" + url.PathEscape(user) + "/tokens"
	}
	return Collection[identityv1.APITokenSpec, identityv1.APITokenStatus]{c: c, path: path}
}
