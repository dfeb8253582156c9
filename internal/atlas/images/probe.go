package images

import (
	"cmp"
	"context"
	"io"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/kernel/panics"
)

// probe inspects a disk while it is being read. It reads even an invalid disk to the end, so that a wrong
// digest can be reported first, and because a client that is still sending would miss the response.
type probe struct {
	io.Reader
	pipe *io.PipeWriter
	done chan struct{}
	info diskimage.Info
	err  error
}

// newProbe returns a reader of r. The caller must call finish.
func newProbe(ctx context.Context, r io.Reader) *probe {
	copied, pipe := io.Pipe()
	p := &probe{Reader: io.TeeReader(r, pipe), pipe: pipe, done: make(chan struct{})}
	go func() {
		defer close(p.done)
		p.err = panics.Catch(func() (err error) {
			p.info, err = diskimage.Inspect(ctx, copied)
			return err
		})
		_, _ = io.Copy(io.Discard, copied)
	}()
	return p
}

// finish waits for the inspection of what has been read. It can be repeated.
func (p *probe) finish() {
	_ = p.pipe.Close()
	<-p.done
}

// check returns a [permanentError] unless what has been read can be the disk of spec.
func (p *probe) check(spec *atlasv1.ImageSpec) error {
	p.finish()
	panics.Resume(p.err)
	switch {
	case diskimage.IsInvalid(p.err):
		return permanentError{p.err}
	case p.info.Unbootable && spec.Kernel == nil && spec.Firmware == "":
		return permanentf("the disk has neither BIOS boot code nor an EFI system partition; " +
			"use the whole boot disk, create the image with a kernel, or create it with spec.firmware if the disk does boot")
	}
	return p.err
}

// describeDisk records what the disk of spec has turned out to be.
func describeDisk(c *atlasv1.Content, spec *atlasv1.ImageSpec, info diskimage.Info) {
	c.Format = string(info.Format)
	c.DiskMiB = (info.VirtualBytes + 1<<20 - 1) >> 20
	c.Resources = atlasv1.Resources{CPUMillicores: 1000 * info.Appliance.CPUs, MemoryMiB: info.Appliance.MemoryMiB}
	if spec.Kernel != nil {
		if info.Format == diskimage.ISO {
			c.Format = string(diskimage.Raw) // it is the kernel's root file system
		}
		return
	}
	if spec.Architecture != defaultArchitecture {
		return // only a PC has a choice of firmware and device models
	}
	c.Firmware = cmp.Or(spec.Firmware, info.Firmware)
	if info.Format == diskimage.ISO && !info.EitherFirmware {
		c.Hardware.Firmware = c.Firmware
	}
	if info.Format.Foreign() {
		// A guest from another hypervisor may lack the drivers for virtio.
		c.Hardware.DiskBus = string(metalv1.DiskSATA)
		if !info.Appliance.VirtioNIC {
			c.Hardware.NICModel = string(metalv1.NICE1000)
		}
	}
}
