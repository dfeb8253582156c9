package main

import (
	"encoding/binary"
	"os"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	rootDevice   = "/dev/vda"
	volumeDevice = "/dev/sda"
)

// session is the state that commands share.
type session struct {
	device string
	count  atomic.Int64
}

func awaitVolume() error {
	if err := loadModules("/scsi-modules"); err != nil {
		return err
	}
	for tick := time.Tick(10 * time.Millisecond); ; <-tick {
		if f, err := os.Open(volumeDevice); err == nil {
			return f.Close()
		}
	}
}

func discard(device string, at, length int64) error {
	f, err := os.OpenFile(device, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, f.Fd(), unix.BLKDISCARD, uintptr(unsafe.Pointer(&[2]int64{at, length}))); errno != 0 {
		return errno
	}
	return nil
}

// churn stops counting if a write fails.
func (s *session) churn(length int64) error {
	var files []*os.File
	for _, device := range []string{rootDevice, volumeDevice} {
		f, err := os.OpenFile(device, os.O_WRONLY|unix.O_DIRECT, 0)
		if err != nil {
			return err
		}
		files = append(files, f)
	}
	go func() {
		buffer := alignedBlock()
		for {
			n := s.count.Add(1)
			binary.BigEndian.PutUint64(buffer, uint64(n))
			for _, f := range files {
				if _, err := f.WriteAt(buffer, (n<<16)%length); err != nil {
					return
				}
			}
		}
	}()
	return nil
}
