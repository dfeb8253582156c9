package qemu

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/nbd"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// A view adds four block nodes to each disk:
//
//	device -> tap -> filter -> active layer
//	snapshot ----------^ `---> scratch
//
// The filter copies a block to the scratch file before the guest first overwrites it. If that fails, the snapshot
// breaks and the write proceeds; the filter of a backup job would fail the write. The taps exist because one
// command can point all of them at their filters, whereas devices switch one by one.
//
// This process can stall or die at any time, which must not affect the guest:
//   - QEMU cannot pause or reset a guest while it waits to send a reply, so all replies fit into the socket buffer.
//   - QEMU itself enforces the size of the scratch file, which has no name and so disappears with its node.

// The nodes are named after the active layer, with these prefixes. A tap is added first and deleted last.
const (
	tapPrefix      = "t-"
	filterPrefix   = "f-"
	scratchPrefix  = "s-"
	snapshotPrefix = "v-"
)

const (
	scratchName       = "scratch.tmp"
	scratchCacheBytes = 1 << 20
	// maxScratchBytes is below the largest file size of ext4.
	maxScratchBytes = 1 << 40
	// changesBitmap is a copy of a dirty bitmap that no longer records.
	changesBitmap = "changes"
)

// viewedDisk is a disk of a view that is being opened.
type viewedDisk struct {
	disk
	lun int
	// since is the bitmap of the earlier view, or empty.
	since string
}

// OpenView captures the disks of a process at one moment, without pausing the guest. It returns them by LUN,
// omitting those that the process lacks. Reads fail once lifetime is done. The caller must call CloseView, even
// after an error, and until then must not change the disks or migrate the VM.
func (h *Hypervisor) OpenView(ctx, lifetime context.Context, id string, o vm.ViewOptions) (map[int]vm.DiskView, error) {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(m.closeView(ctx), m.endFlatten(ctx)); err != nil {
		return nil, fmt.Errorf("end earlier operations: %w", err)
	}
	if len(o.Bytes) > 1 {
		if err := m.checkIOThread(ctx); err != nil {
			return nil, err
		}
	}
	disks, err := m.trackDisks(ctx, o)
	if err != nil {
		return nil, fmt.Errorf("track changes: %w", err)
	}
	var taps []object
	for _, d := range disks {
		if err := m.addFilter(ctx, d, qcow2.User{UID: o.UID, GID: h.UIDBase}, o.ScratchBytes/int64(len(disks))); err != nil {
			return nil, fmt.Errorf("prepare disk %d: %w", d.lun, err)
		}
		taps = append(taps, tapNode(d.Node, filterPrefix+d.Node))
	}
	if err := o.Quiesce(func() error { return m.executeAll(ctx, reopen(taps...)) }); err != nil {
		return nil, fmt.Errorf("capture the disks: %w", err)
	}
	socket, err := m.startNBD(ctx)
	defer os.Remove(socket)
	if err != nil {
		return nil, fmt.Errorf("start the NBD server: %w", err)
	}
	views := map[int]vm.DiskView{}
	for _, d := range disks {
		reader, err := m.serveSnapshot(ctx, lifetime, socket, d)
		if err != nil {
			return nil, fmt.Errorf("serve disk %d: %w", d.lun, err)
		}
		views[d.lun] = vm.DiskView{Incremental: d.since != "", Extents: reader.Extents(o.Bytes[d.lun])}
	}
	return views, nil
}

// checkIOThread refuses a process whose volumes have an I/O thread, in which a view crashes QEMU 7.2.
func (m *machine) checkIOThread(ctx context.Context) error {
	var threads []struct{}
	if err := m.execute(ctx, "query-iothreads", nil, &threads); err != nil {
		return err
	}
	if len(threads) > 0 {
		return &vm.RejectedError{Err: vm.ErrConflict, Message: "the virtual machine's process cannot export volumes safely; restart or migrate the virtual machine"}
	}
	return nil
}

// trackDisks returns the disks of a view, and starts their bitmaps. A bitmap starts before the moment of its view
// and is copied after that of a later one, so it can only have too many blocks.
func (m *machine) trackDisks(ctx context.Context, o vm.ViewOptions) ([]viewedDisk, error) {
	devices, err := m.queryDisks(ctx)
	if err != nil {
		return nil, err
	}
	byNode := map[string]viewedDisk{}
	for device, d := range devices {
		lun, _ := volumeLUN(device) // 0 for the boot disk
		if o.Bytes[lun] > 0 {
			byNode[d.Node] = viewedDisk{disk: d, lun: lun}
		}
	}
	nodes, err := m.queryNodes(ctx)
	if err != nil {
		return nil, err
	}
	var disks []viewedDisk
	var commands []command
	for _, n := range nodes {
		d, viewed := byNode[n.Name]
		if !viewed {
			commands = append(commands, n.removeBitmapsExcept(nil)...)
			continue
		}
		since := bitmapName(o.Since, o.Bytes[d.lun])
		if n.hasBitmap(since) {
			d.since = since
		}
		disks = append(disks, d)
		commands = append(commands, n.trackChanges(bitmapName(o.ID, o.Bytes[d.lun]), since)...)
	}
	return disks, m.executeAll(ctx, commands...)
}

// tapNode ignores discards. The filter would copy all that they cover, so one fstrim could fill the scratch file.
func tapNode(layer, child string) object {
	return object{"driver": "raw", "node-name": tapPrefix + layer, "file": child, "discard": "ignore"}
}

func reopen(nodes ...object) command { return command{"blockdev-reopen", object{"options": nodes}} }

func deleteNode(name string) command { return command{"blockdev-del", object{"node-name": name}} }

func setDrive(device, node string) command {
	if device != virtioDiskDevice {
		device = "/machine/peripheral/" + device
	}
	return command{"qom-set", object{"path": device, "property": "drive", "value": node}}
}

// addFilter puts a disk's device on a tap, and adds a filter that is not in use yet.
func (m *machine) addFilter(ctx context.Context, d viewedDisk, owner qcow2.User, limit int64) error {
	path := filepath.Join(m.vmDir, scratchName)
	defer os.Remove(path)
	err := qcow2.Create(path, d.Bytes, "", "", func(f *os.File) error { return fsutil.Chown(f, owner.UID, owner.GID) })
	if err != nil {
		return fmt.Errorf("create the scratch file: %w", err)
	}
	limit = min(limit, maxScratchBytes) / extent.BlockSize * extent.BlockSize
	if err := os.Truncate(path, limit); err != nil {
		return fmt.Errorf("size the scratch file: %w", err)
	}
	file := newLayer(image.QCOW2, path).File
	file.Cache.NoFlush = true
	return m.executeAll(ctx,
		command{"blockdev-add", tapNode(d.Node, d.Node)},
		setDrive(d.Device, tapPrefix+d.Node),
		command{"blockdev-add", object{
			"driver": "qcow2", "node-name": scratchPrefix + d.Node, "l2-cache-size": scratchCacheBytes,
			"file": object{"driver": "raw", "size": limit, "file": file},
		}},
		command{"blockdev-add", object{
			"driver": "copy-before-write", "node-name": filterPrefix + d.Node,
			"file": d.Node, "target": scratchPrefix + d.Node, "on-cbw-error": "break-snapshot",
		}})
}

// exportedNodes returns the snapshot of a layer, followed by the nodes that tell where it has data. The snapshot's
// own block status ignores backing files. Data that has left the layer is in the scratch file by then, so the layer
// must be asked first.
func exportedNodes(layer string) []string {
	return []string{snapshotPrefix + layer, layer, scratchPrefix + layer}
}

// exportName names the NBD export of a node.
func exportName(node string) string { return "view-" + node }

func (m *machine) serveSnapshot(ctx, lifetime context.Context, socket string, d viewedDisk) (*nbd.Disk, error) {
	nodes := exportedNodes(d.Node)
	bitmaps := make([]string, len(nodes))
	commands := []command{{"blockdev-add", object{"driver": "snapshot-access", "node-name": nodes[0], "file": filterPrefix + d.Node}}}
	if d.since != "" {
		bitmaps[0] = changesBitmap
		commands = append(commands,
			command{"block-dirty-bitmap-add", object{"node": nodes[0], "name": changesBitmap, "granularity": extent.BlockSize, "disabled": true}},
			command{"block-dirty-bitmap-merge", object{"node": nodes[0], "target": changesBitmap, "bitmaps": []object{{"node": d.Node, "name": d.since}}}})
	}
	for i, node := range nodes {
		export := object{"type": "nbd", "id": exportName(node), "name": exportName(node), "node-name": node}
		if bitmaps[i] != "" {
			export["bitmaps"] = []string{bitmaps[i]}
		}
		commands = append(commands, command{"block-export-add", export})
	}
	if err := m.executeAll(ctx, commands...); err != nil {
		return nil, err
	}
	var clients []*nbd.Client
	for i, node := range nodes {
		client, err := connectExport(ctx, lifetime, socket, exportName(node), bitmaps[i])
		if err != nil {
			return nil, err
		}
		clients = append(clients, client)
	}
	buffer, err := defaultSendBuffer()
	if err != nil {
		return nil, fmt.Errorf("get the size of socket buffers: %w", err)
	}
	return &nbd.Disk{Data: clients[0], Maps: clients[1:], SendBuffer: buffer}, nil
}

func connectExport(ctx, lifetime context.Context, socket, name, bitmap string) (*nbd.Client, error) {
	conn, err := fspath.Dial(ctx, socket)
	if err != nil {
		return nil, err
	}
	disconnect := func() { _ = conn.Close() }
	context.AfterFunc(lifetime, disconnect)
	defer context.AfterFunc(ctx, disconnect)()
	return nbd.Connect(conn, name, bitmap)
}

// defaultSendBuffer asks a socket, because the sysctl is not visible in every network namespace.
func defaultSendBuffer() (int, error) {
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	defer unix.Close(fd)
	return unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_SNDBUF)
}

// CloseView removes whatever OpenView has left in the VM's process, if it has one, except for the bitmaps. The
// lifetime of the view must be done.
func (h *Hypervisor) CloseView(ctx context.Context, id string) error {
	m, err := h.machine(ctx, id)
	if err != nil || m == nil {
		return err
	}
	if err := m.closeView(ctx); !errors.Is(err, errExited) {
		return err
	}
	return nil
}

func (m *machine) closeView(ctx context.Context) error {
	if err := fsutil.Remove(filepath.Join(m.vmDir, scratchName)); err != nil {
		return fmt.Errorf("remove the scratch file: %w", err)
	}
	nodes, err := m.queryNodes(ctx)
	if err != nil {
		return err
	}
	var layers []string
	for _, n := range nodes {
		if layer, isTap := strings.CutPrefix(n.Name, tapPrefix); isTap {
			layers = append(layers, layer)
		}
	}
	if len(layers) == 0 {
		return nil // an NBD server would belong to a migration
	}
	for _, layer := range layers {
		for _, node := range exportedNodes(layer) {
			if err := m.deleteExport(ctx, exportName(node)); err != nil {
				return fmt.Errorf("delete the export of %s: %w", node, err)
			}
		}
	}
	if err := m.executeOptional(ctx, command{"nbd-server-stop", nil}, command{"closefd", object{"fdname": nbdSocket}}); err != nil {
		return err
	}
	for _, layer := range layers {
		if err := m.removeFilter(ctx, layer); err != nil {
			return fmt.Errorf("remove the filter of %s: %w", layer, err)
		}
	}
	return nil
}

// deleteExport returns once the export has finished its requests and is gone.
func (m *machine) deleteExport(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, m.timeout)
	defer cancel()
	if err := m.executeOptional(ctx, command{"block-export-del", object{"id": name, "mode": "hard"}}); err != nil {
		return err
	}
	return m.await(ctx, func() (bool, error) {
		type export struct {
			ID string `json:"id"`
		}
		var exports []export
		err := m.execute(ctx, "query-block-exports", nil, &exports)
		return !slices.Contains(exports, export{name}), err
	})
}

func (m *machine) removeFilter(ctx context.Context, layer string) error {
	// While the filter has a user, nothing else may write to the layer.
	if err := m.executeOptional(ctx, deleteNode(snapshotPrefix+layer)); err != nil {
		return err
	}
	disks, err := m.queryDisks(ctx)
	if err != nil {
		return err
	}
	commands := []command{reopen(tapNode(layer, layer))}
	for _, d := range disks {
		if d.Node == tapPrefix+layer {
			commands = append(commands, setDrive(d.Device, layer))
		}
	}
	if err := m.executeAll(ctx, commands...); err != nil {
		return err
	}
	nodes, err := m.queryNodes(ctx)
	if err != nil {
		return err
	}
	var deletions []command
	for _, prefix := range []string{filterPrefix, scratchPrefix, tapPrefix} {
		if slices.ContainsFunc(nodes, func(n nodeInfo) bool { return n.Name == prefix+layer }) {
			deletions = append(deletions, deleteNode(prefix+layer))
		}
	}
	return m.executeAll(ctx, deletions...)
}
