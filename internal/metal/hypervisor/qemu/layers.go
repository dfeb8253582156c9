package qemu

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

const flattenJob = "flatten"

// layerNode matches the names of the block nodes that this package opens for layers, and for the
// connections of shared disks.
var layerNode = regexp.MustCompile(`^(disk\.\d+\.qcow2|shared\.\d+|volume-\d+(\.\d+)?)$`)

// deviceAt returns the device of the volume with a LUN, or of the boot disk for LUN 0.
func deviceAt(lun int) string {
	if lun == 0 {
		return diskDevice
	}
	return volumeName(lun)
}

// overlayNode returns the block node for a later layer of a disk.
func overlayNode(lun int, path string) blockNode {
	if lun == 0 {
		return newLayer(image.QCOW2, path)
	}
	// The file name of a volume is too long for a node name, so take only the layer's number from it.
	node := volumeNode(vm.VolumeDevice{LUN: lun, Path: path})
	node.Node += filepath.Ext(strings.TrimSuffix(filepath.Base(path), ".qcow2"))
	return node
}

// SwitchOverlays redirects the writes of several disks at one moment. paths has an overlay on each one's active
// layer by LUN, with 0 for the boot disk. It is idempotent, and does nothing if the VM has no process. If the
// process has certainly not switched, the error wraps vm.ErrNotSwitched.
func (h *Hypervisor) SwitchOverlays(ctx context.Context, id string, paths map[int]string) error {
	m, err := h.machine(ctx, id)
	if err != nil {
		return err
	}
	if m == nil {
		defer h.lockVM(id)()
		// An interrupted launch must not start later with the former layers.
		return h.retryClaim(ctx, func() error { return revokeLaunch(h.vmDir(id)) })
	}
	if err := h.fitMemoryLimit(ctx, m); err != nil {
		return errors.Join(vm.ErrNotSwitched, err)
	}
	return m.switchOverlays(ctx, paths)
}

func (m *machine) switchOverlays(ctx context.Context, paths map[int]string) error {
	m.disks.Lock()
	defer m.disks.Unlock()
	m.top = "" // make the next probe query the active overlay again
	disks, err := m.queryDisks(ctx)
	if err != nil {
		return err
	}
	var commands []command
	var actions []object
	for lun, path := range paths {
		d := disks[deviceAt(lun)]
		if sameFile(d.Path, path) {
			continue
		}
		// Open the overlay without its backing file, which is still locked as the active layer.
		overlay := struct {
			blockNode
			Backing *string `json:"backing"`
		}{blockNode: overlayNode(lun, path)}
		commands = append(commands, command{"blockdev-add", overlay})
		actions = append(actions, object{"type": "blockdev-snapshot", "data": object{"node": d.Node, "overlay": overlay.Node}})
	}
	if len(actions) == 0 {
		return nil
	}
	if err := m.endFlatten(ctx); err != nil { // also closes the overlays of an interrupted attempt
		return err
	}
	err = m.executeAll(ctx, append(commands, command{"transaction", object{"actions": actions}})...)
	if errors.As(err, new(*qmp.Error)) {
		return errors.Join(vm.ErrNotSwitched, err, m.closeUnusedLayers(ctx))
	}
	return err
}

// Flatten copies the data of the layers between base and the layer at path into the latter, which then records
// backing as its backing file. If base and backing are empty, it copies all layers below. It does not block:
// call it repeatedly until the header has changed, and then call EndFlatten.
// A process does one merge at a time, and first finishes an earlier one.
func (h *Hypervisor) Flatten(ctx context.Context, id, path, base, backing string) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	m.disks.Lock()
	defer m.disks.Unlock()
	j, err := m.findJob(ctx, flattenJob)
	switch {
	case err != nil:
		return err
	case j == nil:
		return m.startFlatten(ctx, path, base, backing)
	case j.Status == pending && j.Error == "":
		return m.finalizeFlatten(ctx)
	case j.Error != "":
		return errors.Join(fmt.Errorf("flatten: %s", j.Error), m.endFlatten(ctx))
	case j.Status == concluded:
		return m.endFlatten(ctx)
	}
	return nil
}

func (m *machine) startFlatten(ctx context.Context, path, base, backing string) (err error) {
	if err := m.closeUnusedLayers(ctx); err != nil {
		return err
	}
	// With auto-dismiss, a failure would be reported only by an event, which is lost if the daemon
	// is down. See finalizeFlatten for auto-finalize.
	options := object{"job-id": flattenJob, "auto-finalize": false, "auto-dismiss": false}
	if options["device"], err = m.node(ctx, path); err != nil {
		return err
	}
	if base != "" {
		options["backing-file"] = backing
		if options["base-node"], err = m.node(ctx, base); err != nil {
			return err
		}
	}
	return m.execute(ctx, "block-stream", options, nil)
}

// finalizeFlatten flushes the copied data before the image header is rewritten. QEMU may cache it
// until the guest flushes, and the caller is about to delete the source layers.
func (m *machine) finalizeFlatten(ctx context.Context) error {
	nodes, err := m.queryNodes(ctx)
	if err != nil {
		return err
	}
	for _, n := range nodes { // QEMU does not report which node a job writes to
		if n.ReadOnly || n.Driver != string(image.QCOW2) {
			continue
		}
		// Reopening a node flushes it. Unlike the command flush, it reports a failure.
		var output string
		if err := m.execute(ctx, "human-monitor-command", object{"command-line": fmt.Sprintf(`qemu-io %s "reopen"`, n.Name)}, &output); err != nil {
			return err
		}
		output = strings.TrimSpace(output)
		if output != "" {
			return fmt.Errorf("flush disk: %s", output)
		}
	}
	return m.execute(ctx, "job-finalize", object{"id": flattenJob}, nil)
}

// EndFlatten cancels the merge in a VM's process, if any, and closes the layers that no disk uses. Their space
// would otherwise stay in use after they are deleted.
func (h *Hypervisor) EndFlatten(ctx context.Context, id string) error {
	m, err := h.machine(ctx, id)
	if err != nil || m == nil {
		return err
	}
	return m.endFlatten(ctx)
}

func (m *machine) endFlatten(ctx context.Context) error {
	if err := m.cancelJob(ctx, flattenJob); err != nil {
		return err
	}
	return m.closeUnusedLayers(ctx)
}

// closeUnusedLayers tries to delete the node of every layer. QEMU refuses those that are in use.
func (m *machine) closeUnusedLayers(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, m.timeout)
	defer cancel()
	for closedAny := true; closedAny; {
		closedAny = false
		nodes, err := m.queryNodes(ctx)
		if err != nil {
			return err
		}
		for _, n := range nodes {
			if !layerNode.MatchString(n.Name) {
				continue
			}
			switch err := m.execute(ctx, "blockdev-del", object{"node-name": n.Name}, nil); {
			case err == nil:
				closedAny = true // its backing layer may be unused now
			case !errors.As(err, new(*qmp.Error)):
				return err
			}
		}
	}
	return nil
}

// node returns the name of the block node that has the layer or image at path open.
func (m *machine) node(ctx context.Context, path string) (string, error) {
	nodes, err := m.queryNodes(ctx)
	if err != nil {
		return "", err
	}
	for _, n := range nodes {
		isFormat := n.Driver == string(image.QCOW2) || n.Driver == string(image.Raw)
		if isFormat && sameFile(filename(n.File), path) {
			return n.Name, nil
		}
	}
	return "", fmt.Errorf("%s is not in a backing chain of the process", filepath.Base(path))
}
