package atlastest

import (
	"maps"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
)

// content has the blocks of a disk that are not zero, by offset. It is never modified, so copies can share it.
type content map[int64]block

type block = *[extent.BlockSize]byte

func (c content) write(offset int64, data []byte) content {
	out := content{}
	maps.Copy(out, c)
	for len(data) > 0 {
		start := offset - offset%extent.BlockSize
		b := block(c.read(start, extent.BlockSize))
		n := copy(b[offset-start:], data)
		out[start] = b
		if *b == [extent.BlockSize]byte{} {
			delete(out, start)
		}
		data = data[n:]
		offset += int64(n)
	}
	return out
}

func (c content) read(offset int64, length int) []byte {
	data := make([]byte, length)
	for start := offset - offset%extent.BlockSize; start < offset+int64(length); start += extent.BlockSize {
		if b := c[start]; b != nil {
			copy(data[max(start-offset, 0):], b[max(offset-start, 0):])
		}
	}
	return data
}

// changes yields the blocks that were written since base, which may be nil.
func (c content) changes(base content) extent.Seq {
	both := content{}
	maps.Copy(both, base)
	maps.Copy(both, c)
	return func(yield func(extent.Extent, error) bool) {
		for _, offset := range slices.Sorted(maps.Keys(both)) {
			e := extent.Extent{Offset: offset, Length: extent.BlockSize}
			if b := c[offset]; b != nil {
				e.Data = b[:]
			}
			if c[offset] != base[offset] && !yield(e, nil) {
				return
			}
		}
	}
}

// moment is the state of some disks of a VM at one time.
type moment struct {
	sizes        []metalv1.DiskSize
	data         map[string]content
	firmwareVars []byte
	tpmState     []byte
}

// sizeOf returns the size of a disk in MiB, or 0 if s does not have it.
func (s moment) sizeOf(disk string) int64 {
	for _, d := range s.sizes {
		if d.Name == disk {
			return d.SizeMiB
		}
	}
	return 0
}

func (h *Host) capture(m *machine) moment {
	s := moment{
		sizes: []metalv1.DiskSize{{Name: metalv1.BootDiskName, SizeMiB: m.spec.DiskMiB}},
		data:  map[string]content{metalv1.BootDiskName: m.data}, firmwareVars: m.firmwareVars, tpmState: m.tpmState,
	}
	for _, v := range h.heldBy(m) {
		s.sizes = append(s.sizes, metalv1.DiskSize{Name: v.ID, SizeMiB: v.SizeMiB})
		s.data[v.ID] = v.data
	}
	return s
}

func (h *Host) disk(vm, name string) *content {
	if name == metalv1.BootDiskName {
		return &h.vms[vm].data
	}
	return &h.volumes[name].data
}

// WriteDisk writes to a disk of a VM: [metalv1.BootDiskName], or a volume by its ID. A new disk is all zeros.
func (h *Host) WriteDisk(vm, disk string, offset int64, data string) {
	defer h.lock()()
	c := h.disk(vm, disk)
	*c = c.write(offset, []byte(data))
}

// ReadDisk reads from a disk of a VM, which must exist.
func (h *Host) ReadDisk(vm, disk string, offset int64, length int) string {
	defer h.lock()()
	return string(h.disk(vm, disk).read(offset, length))
}

// SetTPMState replaces the state of a VM's TPM. The VM must exist.
func (h *Host) SetTPMState(vm, state string) {
	defer h.lock()()
	h.vms[vm].tpmState = []byte(state)
}

// TPMState returns the state of a VM's TPM. The VM must exist.
func (h *Host) TPMState(vm string) string {
	defer h.lock()()
	return string(h.vms[vm].tpmState)
}

// SetFirmwareVars replaces the UEFI variables of a VM, which must exist.
func (h *Host) SetFirmwareVars(vm, vars string) {
	defer h.lock()()
	h.vms[vm].firmwareVars = []byte(vars)
}

// FirmwareVars returns the UEFI variables of a VM, which must exist.
func (h *Host) FirmwareVars(vm string) string {
	defer h.lock()()
	return string(h.vms[vm].firmwareVars)
}
