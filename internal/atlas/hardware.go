package atlas

import (
	"cmp"
	"encoding/binary"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

// HardwareOf returns spec.hardware with the defaults that vm has been given so far. It has them all once
// it is placed.
func HardwareOf(vm *VM) atlasv1.Hardware { return WithDefaults(vm.Spec.Hardware, vm.Status.Hardware) }

// WithDefaults completes h from defaults, except for the boot order, which depends on a VM's own drives.
func WithDefaults(h, defaults atlasv1.Hardware) atlasv1.Hardware {
	h.Firmware = cmp.Or(h.Firmware, defaults.Firmware)
	h.SecureBoot = h.SecureBoot || defaults.SecureBoot
	h.TPM = h.TPM || defaults.TPM
	h.DiskBus = cmp.Or(h.DiskBus, defaults.DiskBus)
	h.NICModel = cmp.Or(h.NICModel, defaults.NICModel)
	h.Display = cmp.Or(h.Display, defaults.Display)
	return h
}

// BlankDisk returns the image of a VM whose disk an installer or a restore fills: 1 MiB of zeros, which
// firmware skips. It is a qcow2 file, because hosts reject a raw one that has no partition table.
func BlankDisk() []byte {
	const (
		clusterBits, cluster                  = 16, 1 << 16
		refcountTable, refcountBlock, l1Table = 1 * cluster, 2 * cluster, 3 * cluster
		clusters                              = 4
	)
	file, order := make([]byte, clusters*cluster), binary.BigEndian
	copy(file, "QFI\xfb")
	order.PutUint32(file[4:], 3) // version
	order.PutUint32(file[20:], clusterBits)
	order.PutUint64(file[24:], 1<<20) // size of the disk
	order.PutUint32(file[36:], 1)     // entries of the L1 table
	order.PutUint64(file[40:], l1Table)
	order.PutUint64(file[48:], refcountTable)
	order.PutUint32(file[56:], 1)    // clusters of the refcount table
	order.PutUint32(file[96:], 4)    // refcounts have 1<<4 bits
	order.PutUint32(file[100:], 104) // length of the header
	order.PutUint64(file[refcountTable:], refcountBlock)
	for i := range clusters {
		order.PutUint16(file[refcountBlock+2*i:], 1)
	}
	return file
}
