package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path"

	"github.com/diskfs/go-diskfs"
	"github.com/diskfs/go-diskfs/disk"
	"github.com/diskfs/go-diskfs/filesystem"
	"github.com/diskfs/go-diskfs/partition/mbr"
)

const (
	sector    = 512
	bootStart = 1 << 20 / sector // the gap before it holds GRUB's BIOS part
	bootBytes = 40 << 20
	rootStart = bootStart + bootBytes/sector
	cmdline   = "console=ttyS0 quiet panic=-1"
)

// bootFiles configures GRUB for BIOS and systemd-boot for UEFI, where GRUB runs out of memory with
// 128 MiB.
var bootFiles = map[string]string{
	"/loader/loader.conf":        "timeout 0\n",
	"/loader/entries/guest.conf": "title guest\nlinux /vmlinuz\ninitrd /initrd\noptions " + cmdline + "\n",
	"/grub/grub.cfg":             "set timeout=0\nlinux /vmlinuz " + cmdline + "\ninitrd /initrd\nboot\n",
}

// writeDisk creates a disk with a boot partition followed by the root file system. It uses an MBR,
// so that the guest can grow the last partition by changing one number.
func writeDisk(ctx context.Context, to string, d debian, vmlinuz, initrd, rootfs string) error {
	root, err := os.Open(rootfs)
	if err != nil {
		return fmt.Errorf("open the root file system: %w", err)
	}
	defer root.Close()
	info, err := root.Stat()
	if err != nil {
		return fmt.Errorf("measure the root file system: %w", err)
	}
	image, err := diskfs.Create(to, rootStart*sector+info.Size(), diskfs.SectorSizeDefault)
	if err != nil {
		return fmt.Errorf("create the image: %w", err)
	}
	defer image.Close()
	err = image.Partition(&mbr.Table{LogicalSectorSize: sector, PhysicalSectorSize: sector, Partitions: []*mbr.Partition{
		{Index: 1, Bootable: true, Type: mbr.EFISystem, Start: bootStart, Size: bootBytes / sector},
		{Index: 2, Type: mbr.Linux, Start: rootStart, Size: uint32(info.Size() / sector)},
	}})
	if err != nil {
		return fmt.Errorf("write the partition table: %w", err)
	}
	boot, err := image.CreateFilesystem(disk.FilesystemSpec{Partition: 1, FSType: filesystem.TypeFat16, VolumeLabel: "BOOT"})
	if err != nil {
		return fmt.Errorf("format the boot partition: %w", err)
	}
	for name, from := range map[string]string{
		"/vmlinuz":              vmlinuz,
		"/initrd":               initrd,
		"/EFI/BOOT/BOOTX64.EFI": d.path("usr/lib/systemd/boot/efi/systemd-bootx64.efi"),
	} {
		content, err := os.ReadFile(from)
		if err != nil {
			return fmt.Errorf("read the content of %s: %w", name, err)
		}
		if err := writeFile(boot, name, content); err != nil {
			return err
		}
	}
	for name, content := range bootFiles {
		if err := writeFile(boot, name, []byte(content)); err != nil {
			return err
		}
	}
	if _, err := image.WritePartitionContents(2, root); err != nil {
		return fmt.Errorf("write the root partition: %w", err)
	}
	return embedGRUB(ctx, to, d)
}

func writeFile(fs filesystem.FileSystem, name string, content []byte) error {
	if err := fs.Mkdir(path.Dir(name)); err != nil {
		return fmt.Errorf("create the directory of %s: %w", name, err)
	}
	f, err := fs.OpenFile(name, os.O_CREATE|os.O_RDWR)
	if err != nil {
		return fmt.Errorf("create %s: %w", name, err)
	}
	_, err = f.Write(content)
	return errors.Join(err, f.Close())
}

// embedGRUB does the work of grub-install on an image file. It writes GRUB's boot sector,
// preserving the partition table, and the core image after it.
func embedGRUB(ctx context.Context, image string, d debian) error {
	coreFile := image + ".core"
	defer os.Remove(coreFile)
	// Use the unpacked libraries, not the host's.
	err := run(ctx, d.path("lib64/ld-linux-x86-64.so.2"),
		"--library-path", d.path(libraryDirs[0])+":"+d.path(libraryDirs[1]), d.path("usr/bin/grub-mkimage"),
		"-O", "i386-pc", "-d", d.path("usr/lib/grub/i386-pc"), "-o", coreFile, "-p", "(hd0,msdos1)/grub",
		"biosdisk", "part_msdos", "fat", "normal", "linux")
	if err != nil {
		return err
	}
	core, err := os.ReadFile(coreFile)
	if err != nil {
		return fmt.Errorf("read GRUB's core image: %w", err)
	}
	bootSector, err := os.ReadFile(d.path("usr/lib/grub/i386-pc/boot.img"))
	if err != nil {
		return fmt.Errorf("read GRUB's boot sector: %w", err)
	}
	core = append(core, make([]byte, -len(core)&(sector-1))...) // Pad to whole sectors.
	if len(bootSector) != sector || len(core) < 2*sector || len(core) > (bootStart-1)*sector {
		return fmt.Errorf("GRUB's images have unexpected sizes: %d and %d bytes", len(bootSector), len(core))
	}
	const (
		kernelSector = 0x5c  // in boot.img: first sector of the core
		blockList    = 0x1f4 // in the core: start and length of its remaining sectors
	)
	binary.LittleEndian.PutUint64(bootSector[kernelSector:], 1)
	binary.LittleEndian.PutUint64(core[blockList:], 2)
	binary.LittleEndian.PutUint16(core[blockList+8:], uint16(len(core)/sector-1))

	f, err := os.OpenFile(image, os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("install GRUB: %w", err)
	}
	const table = 0x1b8 // offset of the disk signature and partition table
	_, bootErr := f.WriteAt(bootSector[:table], 0)
	_, err = f.WriteAt(core, sector)
	return errors.Join(bootErr, err, f.Close())
}
