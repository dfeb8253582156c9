// Package daemon assembles and runs metald.
package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	cloudv1 "freehold.dev/freehold/api/cloud"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/cgroup"
	"freehold.dev/freehold/internal/kernel/logtail"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/metal/api"
	"freehold.dev/freehold/internal/metal/balancer"
	"freehold.dev/freehold/internal/metal/console"
	"freehold.dev/freehold/internal/metal/controller"
	"freehold.dev/freehold/internal/metal/diskmove"
	"freehold.dev/freehold/internal/metal/export"
	"freehold.dev/freehold/internal/metal/failover"
	"freehold.dev/freehold/internal/metal/guest"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/host"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/supervisor"
	"freehold.dev/freehold/internal/metal/image/library"
	"freehold.dev/freehold/internal/metal/membership"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/migration/transfer"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/network/linux"
	"freehold.dev/freehold/internal/metal/network/mesh"
	"freehold.dev/freehold/internal/metal/outbound"
	imageregistry "freehold.dev/freehold/internal/metal/registry"
	"freehold.dev/freehold/internal/metal/restore"
	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/metal/snapshot/s3"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/storage/shared"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/metal/volume"
)

// Hidden subcommands that the binary must provide. The daemon runs them to start the processes that
// outlive it.
const (
	VMExecCommand    = "vm-exec"    // calls launcher.Main
	MeshRunCommand   = "mesh-run"   // calls mesh.Main
	GuestThawCommand = "guest-thaw" // calls guest.ThawMain
)

func kinds() []store.Kind {
	return []store.Kind{
		vm.Records.Kind, vm.VolumeRecords.Kind, shared.KeyRecords.Kind, snapshot.Records.Kind, migration.Records.Kind, migration.SourceRecords.Kind,
	}
}

// daemon holds the components of metald.
type daemon struct {
	cfg         Config
	logger      *slog.Logger
	logTail     *logtail.Tail
	metrics     *prometheus.Registry
	credentials *pki.Credentials
	server      outbound.Origin    // zero unless the host has joined a region
	keeper      *membership.Keeper // nil unless the host has joined a region

	store        store.Store
	spare        *headroom.File
	hypervisor   *qemu.Hypervisor
	cgroups      *cgroup.Root // nil under systemd, or if cgroups are unavailable
	network      *linux.Network
	mesh         *mesh.Mesh
	balancers    *balancer.Manager
	images       *library.Library
	disks        *storage.Disks
	shared       *shared.Disks
	failover     *failover.Manager
	diskMoves    *diskmove.Mover
	volumeFiles  storage.Volumes
	volumes      *volume.Manager
	snapshots    *snapshot.Store
	exports      *export.Manager
	guests       *guest.Guests
	interfaces   *guest.InterfaceObserver
	consoles     *console.Broker
	vms          *vm.Manager
	controller   *controller.Controller
	controllers  *reconcile.Manager
	host         *host.Service
	transfers    *transfer.Server
	atlas        *api.Server
	coordination *api.Server

	// managementPorts are those that metald listens on.
	managementPorts []uint16
}

// Run serves the host until ctx is done. VMs keep running after it returns. It calls ready with the
// bound addresses once both APIs accept connections.
func Run(ctx context.Context, cfg Config, ready func(atlas, coordination net.Addr) error) (err error) {
	start := time.Now()
	if err := cfg.validate(); err != nil {
		return err
	}
	if err := requireRoot(); err != nil {
		return err
	}
	if err := baseDirFormat.Check(cfg.BaseDir); err != nil {
		return err
	}
	d := &daemon{cfg: cfg, logTail: logtail.New(cfg.Version), metrics: prometheus.NewRegistry()}
	if d.logger, err = cfg.logger(d.logTail); err != nil {
		return err
	}
	if err := d.loadMembership(ctx); err != nil {
		return err
	}
	if d.credentials, err = d.cfg.credentials(); err != nil {
		return err
	}
	if err := cfg.ensureBaseDir(); err != nil {
		return err
	}
	d.spare = headroom.In(cfg.BaseDir)
	d.store, err = openStore(ctx, cfg.BaseDir, d.logger)
	if errors.Is(err, store.ErrFull) {
		if releaseErr := d.spare.ReleaseInodes(); releaseErr != nil {
			return errors.Join(err, fmt.Errorf("release spare inodes: %w", releaseErr))
		}
		d.store, err = openStore(ctx, cfg.BaseDir, d.logger)
	}
	if err != nil {
		return err
	}
	d.store = d.spare.Wrap(d.store)
	defer func() { err = errors.Join(err, d.store.Close()) }()
	stream, err := listen(ctx, "stream-listen", cfg.StreamListen)
	if err != nil {
		return err
	}
	defer func() { _ = stream.Close() }()
	atlas, err := listen(ctx, "listen", cfg.Listen)
	if err != nil {
		return err
	}
	defer func() { _ = atlas.Close() }()
	coordination, err := listen(ctx, "coordination-listen", cfg.CoordinationListen)
	if err != nil {
		return err
	}
	defer func() { _ = coordination.Close() }()
	d.managementPorts = []uint16{portOf(atlas), portOf(coordination), portOf(stream), uint16(cfg.MeshPort)}
	var serveMetrics func(context.Context) error
	if cfg.MetricsListen != "" {
		var metrics net.Listener
		if metrics, serveMetrics, err = d.listenForMetrics(ctx); err != nil {
			return err
		}
		defer func() { _ = metrics.Close() }()
		d.managementPorts = append(d.managementPorts, portOf(metrics))
	}
	if err := d.build(ctx, stream); err != nil {
		return err
	}
	defer d.close()

	// Remove orphans before any new VM can reuse their IDs or slots.
	if err := d.controller.Sweep(ctx); err != nil {
		return err
	}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		return rest.Serve(ctx, atlas, d.atlas.Handler(), rest.ServeOptions{Logger: d.logger, TLS: d.credentials.Server(pki.NamedAtlas(cfg.AtlasName))})
	})
	group.Go(func() error {
		return rest.Serve(ctx, coordination, d.coordination.Handler(), rest.ServeOptions{Logger: d.logger, TLS: d.credentials.PeerServer()})
	})
	for _, run := range []func(context.Context) error{
		d.controllers.Run, d.host.Run, d.images.Run, d.disks.Run, d.shared.Run, d.failover.Run,
		d.consoles.Run, d.network.Run, d.transfers.Run, d.exports.Run, d.balancers.Run,
	} {
		group.Go(func() error { return run(ctx) })
	}
	group.Go(func() error { return d.spare.Run(ctx, d.logger) })
	if serveMetrics != nil {
		group.Go(func() error { return serveMetrics(ctx) })
	}
	if d.keeper != nil {
		group.Go(func() error { return d.keeper.Run(ctx, d.logger, d.host.Unattended) })
	}
	d.logger.InfoContext(ctx, "serving", "atlas", atlas.Addr().String(), "coordination", coordination.Addr().String(), "startup_time", time.Since(start).String())
	group.Go(func() error { return ready(atlas.Addr(), coordination.Addr()) })
	return group.Wait()
}

// openStore opens the database. Startup deletes all VMs and snapshots that have no record, so
// openStore verifies the database, and does not create an empty one if VMs or snapshots exist.
func openStore(ctx context.Context, baseDir string, logger *slog.Logger) (store.Store, error) {
	if err := baseDirFormat.Ensure(baseDir); err != nil {
		return nil, err
	}
	return sqlite.Open(ctx, databasePath(baseDir), sqlite.Options{
		Kinds: kinds(), Logger: logger, Verify: true, MustExist: hasVMsOrSnapshots(baseDir),
		Remedy: "restore the base directory from a backup; or, to give up its VMs and volumes, stop the VMs and move the directory away",
	})
}

func hasVMsOrSnapshots(baseDir string) bool {
	vms, _ := os.ReadDir(filepath.Join(baseDir, "vms"))
	snapshots, _ := os.ReadDir(filepath.Join(baseDir, "snapshots"))
	return slices.ContainsFunc(slices.Concat(vms, snapshots), func(e os.DirEntry) bool {
		return e.IsDir() && e.Name() != "lost+found"
	})
}

func requireRoot() error {
	if os.Geteuid() != 0 {
		return errors.New("metald must run as root to create namespaces and cgroups and to switch users")
	}
	return nil
}

// build creates the components without starting them.
func (d *daemon) build(ctx context.Context, stream net.Listener) error {
	cfg := d.cfg
	registry := d.metrics
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	metrics, err := rest.NewMetrics(registry)
	if err != nil {
		return fmt.Errorf("register API metrics: %w", err)
	}
	d.controllers = reconcile.New(d.store, d.logger, registry)
	wake := func(id string) { d.controllers.Wake(controller.Name, id) }
	meter := cfg.meter()
	pool := storage.NewPool(meter)
	d.volumeFiles = storage.Volumes{BaseDir: cfg.BaseDir, GID: cfg.VMUIDBase, Pool: pool}

	machine, err := qemu.Detect(ctx, cfg.detectConfig())
	if err != nil {
		return err
	}
	if err := machine.Check(); err != nil {
		d.logger.WarnContext(ctx, "VMs cannot start; each launch checks again", "error", err)
	} else if machine.Accelerator != vm.KVM {
		d.logger.WarnContext(ctx, "KVM is unavailable; VMs will be emulated, which is slow")
	}
	if d.hypervisor, err = d.newHypervisor(ctx, machine); err != nil {
		return err
	}
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("locate the metald binary: %w", err)
	}
	d.guests = guest.New(guest.Config{
		BaseDir: cfg.BaseDir, UIDBase: cfg.VMUIDBase, Logger: d.logger, Wake: wake, ThawCommand: []string{"/proc/self/exe", GuestThawCommand},
		Registry: &imageregistry.Registry{Logger: d.logger, Binary: filepath.Join(filepath.Dir(self), cloudv1.CSINodePlugin)},
	})
	d.network, err = linux.New(linux.Config{
		Prefix: cfg.NamePrefix, Uplink: cfg.Uplink, BridgeUplinks: cfg.uplinksByBridge(),
		BaseDir: cfg.BaseDir, Metadata: d.guests, Log: d.logger,
		Server: d.server.URL, ManagementPorts: d.managementPorts,
		ZoneOf: func(address netip.Addr) network.Zone { return d.host.ZoneOf(address) },
	})
	if err != nil {
		return fmt.Errorf("open the host network: %w", err)
	}
	d.mesh, err = mesh.New(mesh.Config{
		BaseDir: cfg.BaseDir, Device: linux.MeshLink(cfg.NamePrefix), Port: cfg.MeshPort, Command: []string{self, MeshRunCommand},
		Guard: d.network.Guard, CheckPort: d.network.CheckMeshPort, Logger: d.logger,
	})
	if err != nil {
		return err
	}
	d.images, err = library.New(library.Config{
		Dir: filepath.Join(cfg.BaseDir, "images"), GID: cfg.VMUIDBase, Pool: pool, Logger: d.logger, Wake: wake, Server: d.server,
		InUse:          func(ctx context.Context) ([]string, error) { return d.vms.ImagesInUse(ctx) },
		LargestDiskMiB: func(ctx context.Context, ref string) (int64, error) { return d.vms.LargestDiskMiB(ctx, ref) },
	})
	if err != nil {
		return fmt.Errorf("open the image library: %w", err)
	}
	d.shared = shared.New(shared.Config{
		Store: d.store, BaseDir: cfg.BaseDir, UIDBase: cfg.VMUIDBase, Daemons: d.hypervisor, Exclusive: d.lockForMerge, Logger: d.logger,
	})
	if err := errors.Join(d.controllers.Add(d.shared.Monitor()), d.controllers.Add(d.shared.Cleaner())); err != nil {
		return err
	}
	d.disks, err = storage.New(ctx, storage.Config{
		BaseDir: cfg.BaseDir, GID: cfg.VMUIDBase, Pool: pool, Hypervisor: d.hypervisor, Shared: d.shared, Exclusive: d.lockForMerge, Logger: d.logger,
		Load: func(ctx context.Context, id string) (*vm.Record, error) { return vm.Load(ctx, d.store, id) },
	})
	if err != nil {
		return fmt.Errorf("open VM disks: %w", err)
	}
	var (
		migrations *migration.Destination
		source     *migration.Source
	)
	d.consoles = console.New(console.Config{
		Store: d.store, BaseDir: cfg.BaseDir, Dial: d.network.Dial, Keys: d.guests, Logger: d.logger, Registry: registry,
		OpenDisplay: d.hypervisor.OpenDisplay,
		AllowManagement: func(ctx context.Context, id string) error {
			defer wake(id)
			return d.vms.AllowManagement(ctx, id)
		},
		DeleteVM: func(ctx context.Context, id string, force bool) error {
			err := d.vms.Delete(ctx, id)
			if force && errors.Is(err, vm.ErrConflict) {
				return migration.Discard(ctx, source, migrations, id)
			}
			return err
		},
	})
	d.failover = &failover.Manager{
		Store: d.store, Host: pool, Pool: d.shared, Files: d.disks, Network: d.network, Logger: d.logger,
		Architecture:     runtime.GOARCH,
		CheckHardware:    func(ctx context.Context, hw vm.Hardware) error { return d.hypervisor.CheckHardware(ctx, hw, false) },
		Unattended:       func() time.Duration { return d.host.Unattended() },
		AbandonMigration: func(ctx context.Context, id string) error { return migration.Discard(ctx, source, migrations, id) }}
	if err := d.controllers.Add(d.failover.Saver()); err != nil {
		return err
	}
	d.controller = controller.New(controller.Config{
		Store: d.store, Wake: wake, Logger: d.logger, UIDBase: cfg.VMUIDBase, DiskFault: d.guestDiskFault,
		CheckClock: func(id string) { d.controllers.Wake(guest.ClockControllerName, id) },
		MakeWay:    func(ctx context.Context, id string, a vm.Action) error { return d.exports.MakeWay(ctx, id, a) },
		Exporting:  func(id string) bool { return d.exports.ActivePresent(id) },
		Hypervisor: d.hypervisor, Storage: d.disks, Volumes: d.volumeFiles, Shared: d.shared, Images: d.images,
		Failover: d.failover, Network: d.network, Guest: d.guests, Console: d.consoles, Host: pool,
	})
	if d.exports, err = d.newExports(ctx); err != nil {
		return fmt.Errorf("prepare exports: %w", err)
	}
	if err := d.controllers.Add(d.controller.Controller()); err != nil {
		return err
	}
	if err := d.controllers.Add(d.guests.ClockController()); err != nil {
		return err
	}
	d.diskMoves = &diskmove.Mover{
		Store: d.store, Disks: d.disks, Shared: d.shared, Exclusive: d.controller.Exclusive, EndExports: d.exports.EndPresent, Kill: d.hypervisor.Kill,
	}
	if err := d.controllers.Add(d.diskMoves.Controller()); err != nil {
		return err
	}
	d.interfaces = &guest.InterfaceObserver{
		Guests: d.guests, AgentConnected: d.hypervisor.AgentConnected,
		Load: func(ctx context.Context, id string) (*vm.Record, error) { return vm.Load(ctx, d.store, id) },
	}
	if err := d.controllers.Add(d.interfaces.Controller()); err != nil {
		return err
	}
	d.vms = vm.NewManager(vm.ManagerConfig{
		Store: d.store, Host: pool, Guest: d.guests, UIDBase: cfg.VMUIDBase, Wake: wake, CheckImage: d.images.Check, Overlay: d.overlay,
	})
	d.snapshots, err = snapshot.New(ctx, snapshot.Config{
		Store: d.store, Dir: filepath.Join(cfg.BaseDir, "snapshots"), GID: cfg.VMUIDBase, Disks: d.disks, Images: d.images, Pool: pool,
		Exclusive: d.lockForSnapshot, WhileFrozen: d.controller.WhileFrozen, Logger: d.logger, S3: s3.Client{Server: d.server},
	})
	if err != nil {
		return fmt.Errorf("open the snapshot store: %w", err)
	}
	if err := d.controllers.Add(d.snapshots.Controller()); err != nil {
		return err
	}
	tokens := &token.Store{Store: d.store}
	migrations, source, err = d.buildMigrations(stream, pool, tokens)
	if err != nil {
		return err
	}
	d.volumes, err = volume.New(ctx, volume.Config{
		Store: d.store, Files: d.volumeFiles, Shared: d.shared, Sender: d.transfers, Receiver: d.transferClient(), Logger: d.logger,
	})
	if err != nil {
		return fmt.Errorf("open volumes: %w", err)
	}
	if err := d.controllers.Add(d.volumes.Controller()); err != nil {
		return err
	}
	d.balancers = balancer.New(d.network, d.logger)
	d.host = host.New(host.Config{
		BlockedMerges: d.disks.BlockedMerges, Balancers: d.balancers, Management: d.network,
		Store: d.store, Meter: meter, VMs: d.vms, Volumes: d.volumes.List, Images: d.images, Mesh: d.mesh, Pool: pool, Faults: d.hostFaults,
		Logger: d.logger, Versions: func() map[string]string { return versions(cfg.Version, d.hypervisor.CurrentHost()) },
		Features: func() metalv1.HostFeatures {
			features := d.hypervisor.CurrentHost().Features()
			features.Bridges = d.network.Bridges()
			return features
		},
	})
	if err := d.host.LoadManagementEndpoints(ctx); err != nil {
		return err
	}
	if err := errors.Join(d.host.LoadNames(ctx), d.host.ResumeBalancers(ctx)); err != nil {
		return err
	}
	registry.MustRegister(d.host)
	config := api.Config{Version: cfg.Version, AtlasName: cfg.AtlasName, Logger: d.logger, Metrics: metrics}
	var credentials api.Credentials
	if d.server.URL != nil {
		d.keeper = membership.NewKeeper(membership.In(cfg.BaseDir), d.credentials)
		credentials = d.keeper
	}
	d.atlas = api.New(config, api.Dependencies{
		VMs: d.vms, Snapshots: d.snapshots, Host: d.host, Consoles: d.consoles, Usage: d.hypervisor, Tokens: tokens, Wake: wake,
		Volumes: d.volumes, StorageKeys: d.shared, Failover: d.failover, Credentials: credentials, Log: d.logTail.Read,
		Migrations: migrations, Source: source, ProbeAddress: d.network.ProbeAddress, Exports: d.exports,
		Origins: d.network, IsUnmounted: d.controller.IsUnmounted,
		Restores: &restore.Manager{
			Store: d.store, Disks: d.disks, Exclusive: d.exports.Exclusive, WhileFrozen: d.controller.WhileFrozen, Exporting: d.exports.ActivePresent,
			SaveForFailover: d.failover.Save,
		},
	})
	d.coordination = api.NewCoordination(config, api.Dependencies{Source: source, Volumes: d.volumes})
	return nil
}

// newHypervisor runs VMs as systemd units if systemd is available, and as detached processes
// otherwise.
func (d *daemon) newHypervisor(ctx context.Context, machine qemu.Host) (*qemu.Hypervisor, error) {
	launch, err := launcher.Command(VMExecCommand)
	if err != nil {
		return nil, err
	}
	c := qemu.Config{
		BaseDir: d.cfg.BaseDir, NamePrefix: d.cfg.NamePrefix, UIDBase: d.cfg.VMUIDBase, Host: machine,
		LaunchCommand: launch, Supervisor: supervisor.Detached{}, Logger: d.logger,
	}
	if supervisor.HasSystemd() {
		c.Supervisor = supervisor.Systemd{}
		return qemu.New(c)
	}
	d.cgroups, err = qemu.OpenCgroups("freehold-" + d.cfg.NamePrefix)
	if errors.Is(err, cgroup.ErrUnavailable) {
		d.logger.WarnContext(ctx, "cgroups are unavailable; VM CPU and memory limits are not enforced", "error", err)
	} else if err != nil {
		return nil, fmt.Errorf("open cgroups: %w", err)
	}
	c.Cgroups = d.cgroups
	return qemu.New(c)
}

func (d *daemon) close() {
	d.consoles.Close()
	d.hypervisor.Close()
	if d.cgroups != nil {
		_ = d.cgroups.Close() // fails harmlessly while VMs are running
	}
	if err := d.network.Close(); err != nil {
		d.logger.Warn("failed to close network", "error", err)
	}
}

func listen(ctx context.Context, setting, address string) (net.Listener, error) {
	l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", address)
	if errors.Is(err, unix.EADDRINUSE) {
		return nil, fmt.Errorf("listen on %s: address already in use; stop the other process or set --%s", address, setting)
	}
	if err != nil {
		return nil, fmt.Errorf("--%s: %w", setting, err)
	}
	return l, nil
}

// versions returns the software versions that the host reports to Atlas.
func versions(version string, machine qemu.Host) map[string]string {
	v := map[string]string{"metald": version, "qemu": machine.Version, "go": runtime.Version(), "accelerator": string(machine.Accelerator)}
	v[metalv1.RecordFormatKey] = strconv.Itoa(vm.ExportVersion)
	if machine.Accelerator != vm.KVM && !machine.Config.AllowEmulation {
		v["accelerator"] = "none"
	}
	var uts unix.Utsname
	if unix.Uname(&uts) == nil {
		v["kernel"] = unix.ByteSliceToString(uts.Release[:])
	}
	return v
}

func portOf(l net.Listener) uint16 { return l.Addr().(*net.TCPAddr).AddrPort().Port() }
