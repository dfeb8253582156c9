package qemu

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// Volumes are SCSI disks. Unlike PCI devices, those need no spare slots and no help from the guest to be
// added or removed.

const (
	volumePrefix = "volume-"
	// maxSerial is the longest serial number that QEMU accepts for a SCSI disk.
	maxSerial = 36
	// volumeCacheMiB limits a volume's L2 table cache, which then covers 64 GiB of data, and volumeMirrorMiB the
	// buffer of its mirror. With QEMU's defaults, a few volumes would exceed the memory limit of the process.
	volumeCacheMiB  = 8
	volumeMirrorMiB = 4
)

// volumeName returns the ID of a volume's device, which is also the name of its block node.
func volumeName(lun int) string { return volumePrefix + strconv.Itoa(lun) }

// volumeLUN is the inverse of volumeName.
func volumeLUN(device string) (int, bool) {
	number, isVolume := strings.CutPrefix(device, volumePrefix)
	lun, err := strconv.Atoi(number)
	return lun, isVolume && err == nil
}

func volumeNode(v vm.VolumeDevice) blockNode {
	if v.StoragePool != "" {
		return newShared(volumeName(v.LUN), v.Path)
	}
	node := newLayer(image.QCOW2, v.Path)
	node.Node = volumeName(v.LUN)
	node.L2CacheBytes = volumeCacheMiB << 20
	return node
}

// volumeDevice returns the options of -device and device_add.
func volumeDevice(v vm.VolumeDevice) object {
	return object{
		"driver": "scsi-hd", "id": volumeName(v.LUN), "drive": volumeName(v.LUN), "bus": "scsi.0", "scsi-id": 0, "lun": v.LUN,
		"device_id": v.Name, "serial": v.Name[:min(len(v.Name), maxSerial)], "werror": "stop", "rerror": onReadError(v.StoragePool != ""),
	}
}

// PluggedVolumes implements [vm.Hypervisor].
func (h *Hypervisor) PluggedVolumes(ctx context.Context, id string) (map[int]vm.PluggedVolume, error) {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return nil, err
	}
	disks, err := m.queryDisks(ctx)
	if err != nil {
		return nil, err
	}
	volumes := map[int]vm.PluggedVolume{}
	for device, d := range disks {
		if lun, ok := volumeLUN(device); ok {
			volumes[lun] = vm.PluggedVolume{Bytes: d.Bytes, Limits: d.Limits}
		}
	}
	return volumes, nil
}

// PlugVolume implements [vm.Hypervisor].
func (h *Hypervisor) PlugVolume(ctx context.Context, id string, v vm.VolumeDevice) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	err = m.plugVolume(ctx, v)
	if refused, ok := errors.AsType[*qmp.Error](err); ok {
		message := fmt.Sprintf("QEMU cannot attach volume %s: %s", v.Name, summarizeOutput(refused.Desc, h.BaseDir))
		return &vm.RejectedError{Err: vm.ErrVolumeUnusable, Message: message}
	}
	if err != nil {
		return err
	}
	return h.fitMemoryLimit(ctx, m) // a volume may bring layers with it
}

func (m *machine) plugVolume(ctx context.Context, v vm.VolumeDevice) error {
	name := volumeName(v.LUN)
	disks, err := m.queryDisks(ctx)
	if err != nil {
		return err
	}
	bytes := v.SizeMiB << 20
	var commands []command
	current, plugged := disks[name]
	switch {
	case !plugged:
		if err := m.closeVolume(ctx, v.LUN); err != nil { // left by an interrupted attempt
			return err
		}
		commands = []command{{"blockdev-add", volumeNode(v)}, {"block_resize", object{"node-name": name, "size": bytes}}, {"device_add", volumeDevice(v)}}
	case current.Bytes < bytes:
		if err := m.growVolume(ctx, v); err != nil {
			return err
		}
	}
	if current.Limits != disks[diskDevice].Limits {
		commands = append(commands, throttle(name, "volumes", disks[diskDevice].Limits))
	}
	return m.executeAll(ctx, commands...)
}

func (m *machine) growVolume(ctx context.Context, v vm.VolumeDevice) error {
	if v.StoragePool != "" {
		return m.growShared(ctx, volumeName(v.LUN), v.Path, v.SizeMiB<<20)
	}
	// After an interrupted switch, the smaller overlay would hide what the guest writes to the new space.
	if err := m.switchOverlays(ctx, map[int]string{v.LUN: v.Path}); err != nil {
		return err
	}
	if err := m.cancelJob(ctx, flattenJob); err != nil { // a block job prevents resizing
		return err
	}
	node, err := m.node(ctx, v.Path)
	if err != nil {
		return err
	}
	return m.execute(ctx, "block_resize", object{"node-name": node, "size": v.SizeMiB << 20}, nil)
}

// UnplugVolume implements [vm.Hypervisor].
func (h *Hypervisor) UnplugVolume(ctx context.Context, id string, lun int) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	if err := m.cancelJob(ctx, flattenJob); err != nil { // QEMU crashes if the volume has a job
		return err
	}
	err = m.execute(ctx, "device_del", object{"id": volumeName(lun)}, nil)
	refused, isRefusal := errors.AsType[*qmp.Error](err)
	alreadyGone := isRefusal && refused.Class == "DeviceNotFound"
	if err != nil && !alreadyGone {
		return err
	}
	return m.closeVolume(ctx, lun)
}

// closeVolume flushes and closes the layers of a volume without a device. A deleted device keeps using them
// until its last request has completed.
func (m *machine) closeVolume(ctx context.Context, lun int) error {
	ctx, cancel := context.WithTimeout(ctx, m.timeout)
	defer cancel()
	return m.await(ctx, func() (bool, error) {
		if err := m.closeUnusedLayers(ctx); err != nil {
			return false, err
		}
		nodes, err := m.queryNodes(ctx)
		return !slices.ContainsFunc(nodes, func(n nodeInfo) bool {
			device, _, _ := strings.Cut(n.Name, ".")
			return device == volumeName(lun)
		}), err
	})
}

// AgentConnected implements [vm.Hypervisor].
func (h *Hypervisor) AgentConnected(ctx context.Context, id string) (bool, error) {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return false, err
	}
	type chardev struct {
		Label string `json:"label"`
		Open  bool   `json:"frontend-open"`
	}
	var chardevs []chardev
	err = m.execute(ctx, "query-chardev", nil, &chardevs)
	return slices.Contains(chardevs, chardev{Label: "agent", Open: true}), err
}
