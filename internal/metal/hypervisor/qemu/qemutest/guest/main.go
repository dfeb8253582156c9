// Command guest is the init process of the test guest. It prints "ready BOOT-ID" on the serial
// port, then reads one command per line and replies with a line that starts with "= ":
//
//	boot                  print the boot ID
//	uuid                  print the SMBIOS system UUID
//	size                  print the disk size in bytes
//	disks                 print the disk serial numbers in device order
//	write AT LENGTH SEED  synchronously fill a 4096-aligned range of the disk
//	sum AT LENGTH         print the SHA-256 of a range
//	volume                find the only volume; write, discard and sum then use it
//	root                  use the boot disk again
//	discard AT LENGTH     discard a range
//	churn LENGTH          keep writing a counter to the boot disk and then to the volume, at 64 KiB
//	                      times the counter, modulo LENGTH
//	count                 print that counter
//	poweroff, reboot      no reply
//
// The power button powers the guest off.
package main

import (
	"bufio"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest/guest/content"
)

const (
	block   = 4096
	keyDown = 1
	// From linux/input-event-codes.h.
	evKey, keyPower = 1, 116
)

func main() {
	port, err := setUp()
	if err != nil {
		fmt.Fprintln(os.Stderr, "guest:", err)
		_ = unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF)
	}
	fmt.Fprintf(port, "ready %s\n", boot())
	s := &session{device: rootDevice}
	lines := bufio.NewScanner(port)
	for lines.Scan() {
		reply, err := s.execute(strings.Fields(lines.Text()))
		if err != nil {
			reply = "error: " + err.Error()
		}
		fmt.Fprintf(port, "= %s\n", reply)
	}
}

func setUp() (*os.File, error) {
	for _, m := range []struct{ kind, at string }{{"proc", "/proc"}, {"sysfs", "/sys"}, {"devtmpfs", "/dev"}} {
		if err := os.MkdirAll(m.at, 0o755); err != nil {
			return nil, err
		}
		if err := unix.Mount(m.kind, m.at, m.kind, 0, ""); err != nil {
			return nil, fmt.Errorf("mount %s: %w", m.at, err)
		}
	}
	if err := loadModules("/modules"); err != nil {
		return nil, err
	}
	events, err := filepath.Glob("/dev/input/event*")
	if err != nil {
		return nil, err
	}
	for _, path := range events {
		go watchPowerButton(path)
	}
	port, err := os.OpenFile("/dev/ttyS0", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		return nil, err
	}
	t, err := unix.IoctlGetTermios(int(port.Fd()), unix.TCGETS)
	if err != nil {
		return nil, fmt.Errorf("get serial port settings: %w", err)
	}
	t.Lflag &^= unix.ECHO | unix.ICANON | unix.ISIG
	t.Iflag &^= unix.ICRNL | unix.IXON
	t.Oflag &^= unix.OPOST
	return port, unix.IoctlSetTermios(int(port.Fd()), unix.TCSETS, t)
}

func loadModules(dir string) error {
	modules, err := filepath.Glob(dir + "/*")
	if err != nil {
		return err
	}
	slices.Sort(modules)
	for _, path := range modules {
		image, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		if err := unix.InitModule(image, ""); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("%s: %w", path, err)
		}
	}
	return nil
}

func watchPowerButton(path string) {
	f, err := os.Open(path)
	if err != nil {
		return
	}
	var e struct {
		At         unix.Timeval
		Type, Code uint16
		Value      int32
	}
	for binary.Read(f, binary.NativeEndian, &e) == nil {
		if e.Type == evKey && e.Code == keyPower && e.Value == keyDown {
			_ = unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF)
		}
	}
}

func boot() string {
	id, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return err.Error()
	}
	return strings.TrimSpace(string(id))
}

func (s *session) execute(words []string) (string, error) {
	if len(words) == 0 {
		return "", nil
	}
	var numbers []int64
	for _, w := range words[1:] {
		n, err := strconv.ParseInt(w, 10, 64)
		if err != nil {
			return "", err
		}
		numbers = append(numbers, n)
	}
	switch {
	case words[0] == "boot":
		return boot(), nil
	case words[0] == "uuid":
		id, err := os.ReadFile("/sys/class/dmi/id/product_uuid")
		return strings.TrimSpace(string(id)), err
	case words[0] == "size":
		return size()
	case words[0] == "disks":
		return disks()
	case words[0] == "write" && len(numbers) == 3:
		return "written", write(s.device, numbers[0], numbers[1], uint64(numbers[2]))
	case words[0] == "sum" && len(numbers) == 2:
		return sum(s.device, numbers[0], numbers[1])
	case words[0] == "volume":
		s.device = volumeDevice
		return "selected", awaitVolume()
	case words[0] == "root":
		s.device = rootDevice
		return "selected", nil
	case words[0] == "discard" && len(numbers) == 2:
		return "discarded", discard(s.device, numbers[0], numbers[1])
	case words[0] == "churn" && len(numbers) == 1:
		return "started", s.churn(numbers[0])
	case words[0] == "count":
		return strconv.FormatInt(s.count.Load(), 10), nil
	case words[0] == "poweroff":
		return "", unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF)
	case words[0] == "reboot":
		return "", unix.Reboot(unix.LINUX_REBOOT_CMD_RESTART)
	}
	return "", fmt.Errorf("no such command: %q", words)
}

func size() (string, error) {
	f, err := os.Open(rootDevice)
	if err != nil {
		return "", err
	}
	defer f.Close()
	n, err := f.Seek(0, io.SeekEnd)
	return strconv.FormatInt(n, 10), err
}

func disks() (string, error) {
	paths, err := filepath.Glob("/sys/block/vd*/serial")
	if err != nil {
		return "", err
	}
	slices.Sort(paths)
	var serials []string
	for _, path := range paths {
		s, err := os.ReadFile(path)
		if err != nil {
			return "", err
		}
		serials = append(serials, strings.TrimSpace(string(s)))
	}
	return strings.Join(serials, " "), nil
}

func alignedBlock() []byte {
	unaligned := make([]byte, 2*block)
	skip := block - int(uintptr(unsafe.Pointer(&unaligned[0]))%block) //nolint:gosec // direct I/O wants aligned memory
	return unaligned[skip : skip+block]
}

// write uses direct I/O so that the data has reached the host when it returns.
func write(device string, at, length int64, seed uint64) error {
	f, err := os.OpenFile(device, os.O_WRONLY|unix.O_DIRECT|unix.O_SYNC, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	buffer := alignedBlock()
	bytes := content.Of(seed)
	for end := at + length; at < end; at += block {
		if _, err := bytes.Read(buffer); err != nil {
			return err
		}
		if _, err := f.WriteAt(buffer, at); err != nil {
			return err
		}
	}
	return nil
}

func sum(device string, at, length int64) (string, error) {
	f, err := os.Open(device)
	if err != nil {
		return "", err
	}
	defer f.Close()
	h := sha256.New()
	if _, err := io.Copy(h, io.NewSectionReader(f, at, length)); err != nil {
		return "", err
	}
	return hex.EncodeToString(h.Sum(nil)), nil
}
