package main

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"
)

const rootLabel = "freehold-root"

// loadModules loads the modules in dir in name order. It continues after errors, because the VM may
// lack a module's device.
func loadModules(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return fmt.Errorf("list the kernel modules: %w", err)
	}
	var errs []error
	for _, entry := range entries {
		content, err := os.ReadFile(filepath.Join(dir, entry.Name()))
		if err == nil {
			err = unix.InitModule(content, "")
		}
		if err != nil && !errors.Is(err, unix.EEXIST) {
			errs = append(errs, fmt.Errorf("module %s: %w", entry.Name(), err))
		}
		os.Remove(filepath.Join(dir, entry.Name()))
	}
	return errors.Join(errs...)
}

// rootDevice finds the block device that holds the root file system.
func rootDevice() (string, error) {
	return deviceWith("the root file system", func(r io.ReaderAt) bool {
		label, err := ext4Label(r)
		return err == nil && label == rootLabel
	})
}

// seedDevice finds the disk with the seed.
func seedDevice() (string, error) {
	return deviceWith("a seed", func(r io.ReaderAt) bool {
		label, err := isoLabel(r)
		return err == nil && strings.EqualFold(label, "cidata")
	})
}

// deviceWith returns the path of the first matching disk or partition.
func deviceWith(what string, matches func(io.ReaderAt) bool) (string, error) {
	entries, err := os.ReadDir("/sys/class/block")
	if err != nil {
		return "", fmt.Errorf("list the block devices: %w", err)
	}
	for _, entry := range entries {
		device := "/dev/" + entry.Name()
		f, err := os.Open(device)
		if err != nil {
			continue
		}
		found := matches(f)
		f.Close()
		if found {
			return device, nil
		}
	}
	return "", fmt.Errorf("no disk has %s", what)
}

var errNotExt = errors.New("no ext file system")

// ext4Label reads the label of an ext file system.
func ext4Label(r io.ReaderAt) (string, error) {
	super := make([]byte, 136)
	if _, err := r.ReadAt(super, 1024); err != nil {
		return "", fmt.Errorf("read the superblock: %w", err)
	}
	if binary.LittleEndian.Uint16(super[56:]) != 0xef53 {
		return "", errNotExt
	}
	return string(bytes.TrimRight(super[120:136], "\x00")), nil
}

// isoLabel reads the label of an ISO 9660 volume.
func isoLabel(r io.ReaderAt) (string, error) {
	descriptor := make([]byte, 72)
	if _, err := r.ReadAt(descriptor, 16*2048); err != nil {
		return "", fmt.Errorf("read the volume descriptor: %w", err)
	}
	if string(descriptor[:7]) != "\x01CD001\x01" {
		return "", errors.New("no ISO 9660 volume")
	}
	return string(bytes.TrimRight(descriptor[40:72], " \x00")), nil
}

// enterRoot switches from the initramfs to the file system on device.
func enterRoot(device string) error {
	if err := unix.Mount(device, "/sysroot", "ext4", unix.MS_NOATIME, ""); err != nil {
		return fmt.Errorf("mount %s: %w", device, err)
	}
	for _, dir := range []string{"dev", "proc", "sys"} {
		if err := unix.Mount("/"+dir, "/sysroot/"+dir, "", unix.MS_MOVE, ""); err != nil {
			return fmt.Errorf("move /%s: %w", dir, err)
		}
	}
	if err := os.Chdir("/sysroot"); err != nil {
		return err
	}
	if err := unix.Mount("/sysroot", "/", "", unix.MS_MOVE, ""); err != nil {
		return fmt.Errorf("move the root: %w", err)
	}
	if err := unix.Chroot("."); err != nil {
		return fmt.Errorf("change the root: %w", err)
	}
	if err := os.Chdir("/"); err != nil {
		return err
	}
	for _, dir := range []string{"/run", "/tmp"} {
		if err := unix.Mount("tmpfs", dir, "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, "mode=0755"); err != nil {
			return fmt.Errorf("mount %s: %w", dir, err)
		}
	}
	if err := os.MkdirAll("/dev/pts", 0o755); err != nil {
		return err
	}
	return unix.Mount("devpts", "/dev/pts", "devpts", 0, "ptmxmode=0666,mode=0620")
}

// ext4ResizeFS is the ioctl EXT4_IOC_RESIZE_FS, which takes the new size in blocks.
const ext4ResizeFS = 0x40086610

// growFileSystem grows the file system mounted at dir to fill its device.
func growFileSystem(dir, device string) error {
	size, err := deviceBytes(device)
	if err != nil {
		return err
	}
	var stat unix.Statfs_t
	if err := unix.Statfs(dir, &stat); err != nil {
		return fmt.Errorf("statfs %s: %w", dir, err)
	}
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer f.Close()
	blocks := size / uint64(stat.Bsize)
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, f.Fd(), ext4ResizeFS, uintptr(unsafe.Pointer(&blocks))); errno != 0 {
		return fmt.Errorf("resize to %d blocks: %w", blocks, errno)
	}
	return nil
}

func deviceBytes(device string) (uint64, error) {
	sectors, err := readNumber(filepath.Join("/sys/class/block", filepath.Base(device), "size"))
	return sectors * 512, err
}

// growPartition extends a partition to the end of its disk. It does nothing for a whole disk.
func growPartition(device string) error {
	sys, err := filepath.EvalSymlinks("/sys/class/block/" + filepath.Base(device))
	if err != nil {
		return err
	}
	number, err := readNumber(filepath.Join(sys, "partition"))
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	start, err := readNumber(filepath.Join(sys, "start"))
	if err != nil {
		return err
	}
	diskPath := "/dev/" + filepath.Base(filepath.Dir(sys))
	size, err := deviceBytes(diskPath)
	if err != nil {
		return err
	}
	disk, err := os.OpenFile(diskPath, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer disk.Close()
	table := make([]byte, 512)
	if _, err := disk.ReadAt(table, 0); err != nil {
		return fmt.Errorf("read the partition table: %w", err)
	}
	grown, err := growEntry(table, int(number), uint32(start), size/512)
	if err != nil || !grown {
		return err
	}
	if _, err := disk.WriteAt(table, 0); err != nil {
		return fmt.Errorf("write the partition table: %w", err)
	}
	if err := disk.Sync(); err != nil {
		return fmt.Errorf("sync the partition table: %w", err)
	}
	return resizePartition(disk, int(number), int64(start)*512, int64(size)-int64(start)*512)
}

// growEntry extends an MBR entry to the end of a disk with the given number of sectors, and reports
// whether it changed.
func growEntry(table []byte, number int, start uint32, sectors uint64) (bool, error) {
	if number < 1 || number > 4 || table[510] != 0x55 || table[511] != 0xaa {
		return false, fmt.Errorf("partition %d is not a primary MBR partition", number)
	}
	entry := table[446+16*(number-1):][:16]
	if binary.LittleEndian.Uint32(entry[8:]) != start {
		return false, fmt.Errorf("partition %d has a different start sector in the MBR", number)
	}
	length := min(sectors, 1<<32-1) - uint64(start)
	if uint64(binary.LittleEndian.Uint32(entry[12:])) >= length {
		return false, nil
	}
	binary.LittleEndian.PutUint32(entry[12:], uint32(length))
	return true, nil
}

// resizePartition updates the kernel, which does not reread the partition table of a busy disk.
func resizePartition(disk *os.File, number int, start, length int64) error {
	partition := unix.BlkpgPartition{Start: start, Length: length, Pno: int32(number)}
	request := unix.BlkpgIoctlArg{
		Op: unix.BLKPG_RESIZE_PARTITION, Datalen: int32(unsafe.Sizeof(partition)), Data: (*byte)(unsafe.Pointer(&partition)),
	}
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, disk.Fd(), unix.BLKPG, uintptr(unsafe.Pointer(&request))); errno != 0 {
		return fmt.Errorf("resize partition %d: %w", number, errno)
	}
	return nil
}

func readNumber(path string) (uint64, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return 0, err
	}
	return strconv.ParseUint(strings.TrimSpace(string(content)), 10, 64)
}
