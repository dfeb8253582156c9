package cluster

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"uuid"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/ceph"
)

const (
	stateDir = "state"
	keyring  = stateDir + "/keyring"
	// createdFile holds the addresses of the monitors. It exists once a persistent cluster is complete.
	createdFile = stateDir + "/created"

	defaultMonitorPort = 3300
)

// configTemplate favors a quick start, little memory and quick reports over throughput.
const configTemplate = `[global]
fsid = %[1]s
mon_host = v2:%[2]s
log_file = /dev/null
admin_socket =
ms_bind_msgr1 = false
ms_bind_ipv4 = %[3]t
ms_bind_ipv6 = %[4]t
auth_allow_insecure_global_id_reclaim = false
osd_crush_chooseleaf_type = 0
osd_pool_default_size = %[5]d
osd_pool_default_pg_autoscale_mode = off
osd_pool_default_read_lease_ratio = %[9]g
mon_warn_on_pool_no_redundancy = false
mgr_stats_period = 1
mgr_tick_period = 1

[client.admin]
key = %[6]s
keyring = /dev/null
rbd_default_pool = ` + Pool + `

[mon]
mon_data = ` + stateDir + `/$name
mon_cluster_log_file = /dev/null
mon_data_avail_warn = 1
mon_data_avail_crit = 0
mon_osd_reporter_subtree_level = osd
mon_osd_min_down_reporters = 1
paxos_propose_interval = 0.05

[mgr]
mgr_data = ` + stateDir + `/$name
# The manager reports capacity without its Python modules, which need much more memory.
mgr_module_path = ` + stateDir + `/$name

[osd]
osd_data = ` + stateDir + `/$name
osd_objectstore = %[7]s
memstore_device_bytes = %[8]d
bluestore_block_size = %[8]d
bluestore_cache_autotune = false
bluestore_cache_size = 64M
`

// create replaces whatever an earlier cluster has left with a new one, and starts its daemons.
func (c *Cluster) create(ctx context.Context) error {
	if err := os.RemoveAll(c.path(stateDir)); err != nil {
		return fmt.Errorf("remove the previous cluster: %w", err)
	}
	for _, daemon := range c.Daemons() {
		if err := os.MkdirAll(c.path(stateDir+"/"+string(daemon)), 0o700); err != nil {
			return fmt.Errorf("create the directory of %s: %w", daemon, err)
		}
	}
	adminKey, err := c.createKeys(ctx)
	if err != nil {
		return err
	}
	for _, machine := range c.options.Machines {
		monitor, err := monitorAddress(ctx, machine.Address)
		if err != nil {
			return err
		}
		c.client.Monitors = append(c.client.Monitors, monitor.String())
	}
	if err := os.WriteFile(c.path(ConfigFile), c.config(adminKey), 0o600); err != nil {
		return fmt.Errorf("write the configuration: %w", err)
	}
	if err := c.createDaemons(ctx); err != nil {
		return err
	}
	for _, args := range [][]string{
		{"osd", "set-require-min-compat-client", "mimic"},  // for clones across namespaces
		{"health", "mute", "MGR_MODULE_ERROR", "--sticky"}, // the modules are left out on purpose
		{"osd", "pool", "create", Pool, "8"},
		slices.Concat([]string{"auth", "add", "client." + User}, ceph.AdminCaps(Pool)),
	} {
		if _, err := c.Ceph(ctx, args...); err != nil {
			return err
		}
	}
	if !c.options.Persistent {
		return nil
	}
	if err := atomicfile.Write(c.path(createdFile), []byte(strings.Join(c.client.Monitors, " ")), 0o600); err != nil {
		return fmt.Errorf("record the addresses of the monitors: %w", err)
	}
	return nil
}

// createKeys writes the keyring of the daemons and the administrator, and returns the administrator's key.
func (c *Cluster) createKeys(ctx context.Context) (string, error) {
	entities := [][]string{
		{"mon.", "--create-keyring", "--cap", "mon", "allow *"},
		{"client.admin", "--cap", "mon", "allow *", "--cap", "osd", "allow *", "--cap", "mgr", "allow *"},
		{string(Manager), "--cap", "mon", "profile mgr", "--cap", "osd", "allow *"},
	}
	for id := range c.options.OSDs {
		entities = append(entities, []string{string(OSD(id)), "--cap", "mon", "profile osd", "--cap", "osd", "allow *", "--cap", "mgr", "profile osd"})
	}
	for _, entity := range entities {
		if _, err := c.run(ctx, "ceph-authtool", slices.Concat([]string{keyring, "--gen-key", "--name"}, entity)...); err != nil {
			return "", err
		}
	}
	return c.run(ctx, "ceph-authtool", keyring, "--print-key", "--name", "client.admin")
}

func (c *Cluster) createDaemons(ctx context.Context) error {
	for machine := range c.options.Machines {
		monitor := monitorOn(machine)
		if _, err := c.run(ctx, monitor.program(), monitor.args("--mkfs")...); err != nil {
			return err
		}
		if err := c.Restart(monitor); err != nil {
			return err
		}
	}
	for id := range c.options.OSDs {
		osd := OSD(id)
		fsid := uuid.New().String()
		if _, err := c.Ceph(ctx, "osd", "create", fsid, strconv.Itoa(id)); err != nil {
			return err
		}
		if _, err := c.run(ctx, osd.program(), osd.args("--mkfs", "--osd-uuid", fsid)...); err != nil {
			return err
		}
	}
	return c.Restart()
}

func (c *Cluster) config(adminKey string) []byte {
	o := c.options
	store := "memstore"
	if o.Persistent {
		store = "bluestore"
	}
	// Only a replica's reply lets an OSD continue after its read lease has expired, so a lone one that was suspended
	// would never serve again. It needs no lease.
	leaseRatio := 0.8
	if o.OSDs == 1 {
		leaseRatio = 100_000
	}
	first := o.Machines[0].Address
	config := fmt.Appendf(nil, configTemplate,
		uuid.New().String(), strings.Join(c.client.Monitors, ",v2:"), first.Is4(), first.Is6(), min(o.OSDs, 3), adminKey, store, o.SizeMiB<<20, leaseRatio)
	for _, daemon := range c.Daemons() {
		machine := c.machineOf(daemon)
		if daemon == monitorOn(machine) {
			config = fmt.Appendf(config, "\n[%s]\npublic_addr = v2:%s\n", daemon, c.client.Monitors[machine])
		} else {
			config = fmt.Appendf(config, "\n[%s]\npublic_addr = %[2]s\ncluster_addr = %[2]s\n", daemon, o.Machines[machine].Address)
		}
	}
	return config
}

// monitorAddress chooses the monitor's port. The other daemons find free ports themselves.
func monitorAddress(ctx context.Context, address netip.Addr) (netip.AddrPort, error) {
	if !address.IsLoopback() {
		return netip.AddrPortFrom(address, defaultMonitorPort), nil
	}
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", netip.AddrPortFrom(address, 0).String())
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("find a free port: %w", err)
	}
	defer listener.Close()
	return netip.ParseAddrPort(listener.Addr().String())
}
