package launcher

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
)

const (
	// StopFlag makes Main shut the guest down.
	StopFlag = "--stop"
	// AwaitFlag makes Main wait for the process of a VM.
	AwaitFlag = "--await"
	// StopGrace is how long a guest has to shut down when its host does. It is generous, because
	// all guests shut down at once. It repeats vm.ShutdownGrace to keep that package out of the
	// launcher, which must start quickly.
	StopGrace = 90 * time.Second
	// The power button is pressed repeatedly, because a booting guest ignores it.
	powerButtonInterval = 5 * time.Second
)

// stop shuts down the guest in dir and leaves QEMU for systemd to terminate. It needs the QMP
// socket, so the daemon must have exited.
func stop(dir, socket string) error {
	ctx, cancel := context.WithTimeout(context.Background(), StopGrace)
	defer cancel()
	// systemd also runs this after QEMU has exited, when the lock may belong to its successor.
	pid, _ := strconv.Atoi(os.Getenv("MAINPID"))
	if pid == 0 {
		return nil
	}
	holder, err := FindHolder(ctx, dir)
	if err != nil || holder == nil || holder.PID != pid {
		return err
	}
	holder.Stopping = true
	// Shut the guest down even if the lock file cannot be updated.
	return errors.Join(writeHolder(dir, *holder), shutDown(ctx, socket, pid))
}

// await waits until the process of the VM in dir has exited. It is the stop command of a storage daemon, which systemd
// would otherwise terminate while the guest is still shutting down. systemd limits the wait.
func await(dir string) {
	const pollInterval = 100 * time.Millisecond
	if os.Getenv("MAINPID") == "" { // the storage daemon has exited
		return
	}
	for range time.Tick(pollInterval) {
		if holder, err := FindHolder(context.Background(), dir); err != nil || holder == nil {
			return
		}
	}
}

func writeHolder(dir string, h Holder) error {
	f, err := os.OpenFile(filepath.Join(dir, lockName), os.O_WRONLY, 0)
	if err != nil {
		return fmt.Errorf("record lock holder: %w", err)
	}
	c := &Claim{file: f, Holder: h}
	return errors.Join(c.write(), f.Close())
}

func shutDown(ctx context.Context, socket string, pid int) error {
	halted := make(chan struct{}, 1)
	client, err := qmp.Dial(ctx, socket, pid, StopGrace, func(event string) {
		if event == "STOP" {
			select {
			case halted <- struct{}{}:
			default:
			}
		}
	})
	if err != nil {
		return fmt.Errorf("connect to QMP: %w", err)
	}
	defer client.Close()
	for {
		var run, migration struct {
			Status string `json:"status"`
		}
		runErr := client.Execute(ctx, "query-status", nil, &run)
		migrationErr := client.Execute(ctx, "query-migrate", nil, &migration)
		if err := errors.Join(runErr, migrationErr); err != nil {
			return err
		}
		// A paused guest must be resumed before it can shut down. Never resume one that took part in a
		// migration, because its other copy may be running.
		if run.Status == "paused" && migration.Status == "" {
			if err := client.Execute(ctx, "cont", nil, nil); err != nil {
				return err
			}
		} else if run.Status != "running" {
			return nil
		}
		if err := client.Execute(ctx, "system_powerdown", nil, nil); err != nil {
			return err
		}
		select {
		case <-halted:
		case <-time.After(powerButtonInterval):
		case <-ctx.Done():
			return fmt.Errorf("the guest did not shut down within %s", StopGrace)
		}
	}
}

// StoppedByHost reports whether the VM's last process ended because systemd stopped it or the host
// went down.
func StoppedByHost(dir string) bool {
	f, err := os.Open(filepath.Join(dir, lockName))
	if err != nil {
		return false
	}
	defer f.Close()
	h, err := readHolder(f)
	if err != nil {
		return false
	}
	// The file is not synced, so a power loss soon after the launch can erase the holder.
	erased := h.PID == 0
	rebooted := h.BootID != "" && h.BootID != bootID()
	return h.Stopping || erased || rebooted
}

// bootID identifies the current boot of the host. It is empty if unknown.
func bootID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(id))
}
