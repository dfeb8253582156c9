package qemu

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/metal/vm"
)

// This file recognizes a failed boot by the guest's last output. OVMF copies its screen to the serial port.
// SeaBIOS does not, so its text screen is read at each probe. If it finds nothing to boot, it says so on its
// debug port and resets the machine, which causes a probe.

const (
	biosLog      = "bios"
	biosLogBytes = 16 << 10
	biosDevice   = "isa-debugcon,iobase=0x402,chardev=" + biosLog
	biosFailure  = "No bootable device."
	// biosRetryDelay is how long SeaBIOS waits before the reset.
	biosRetryDelay = 3 * time.Second
	// retryMargin leaves a guest in a boot loop time for its next attempt on a busy host.
	retryMargin = 20 * time.Second
	// maxPanicInterval is the longest time between two panics that counts as a boot loop.
	maxPanicInterval = 5 * time.Minute

	serialTailBytes = 4 << 10
	// dumpTextScreen prints the 80 by 25 cells of the VGA text screen. They read as 0xffff in a graphics mode.
	dumpTextScreen = "xp /2000xh 0xb8000"
)

var (
	errNothingToBoot = errors.New("the firmware found nothing to boot; check the disk, the discs and the boot order, and restart the virtual machine")
	errBootLoader    = errors.New("the guest is stuck at GRUB's prompt; open its console to see why")
	errInitramfs     = errors.New("the guest is stuck in the shell of its initramfs; open its console to see why")
	errKernelPanic   = errors.New("the guest's kernel has panicked; open its console to see why, and restart the virtual machine")
	errPanicLoop     = errors.New("the guest's kernel panics at every boot; open its console to see why")
)

// bootLoop is the failure of a guest that keeps trying. It expires unless the next attempt fails too.
type bootLoop struct {
	fault     error
	expiresAt time.Time
}

// kernelMessages matches what Linux may still log in a dead end, but not the start of another boot.
const kernelMessages = `(\s*\[ *[1-9]\d*\.\d+\] .*\n)*`

// panicReboot matches the last output of a kernel that has panicked and is set to reboot then.
var panicReboot = regexp.MustCompile(`\] Kernel Offset: .*\n(.*\n){0,8}.*$`)

// deadEnds match the end of the output of a guest that will not continue by itself.
var deadEnds = []struct {
	pattern *regexp.Regexp
	fault   error
}{
	{endsWith(`BdsDxe: Press any key to enter the Boot Manager Menu\.`), errNothingToBoot},
	{endsWith(`\x1b\[33m\x1b\[40mShell>`), errNothingToBoot},
	{endsWith(`grub( rescue)?>`), errBootLoader},
	{endsWith(`\(initramfs\) (\x1b\[6n)?` + kernelMessages), errInitramfs},
	{endsWith(`---\[ end Kernel panic .*\s*\]---` + kernelMessages), errKernelPanic},
}

// endsWith matches text that only spaces and terminal control sequences follow.
func endsWith(text string) *regexp.Regexp {
	return regexp.MustCompile(text + `(\s|\x1b\[[0-9;?]*[A-Za-z])*$`)
}

// faultIn returns why a guest with this output is stuck, or nil.
func faultIn(output []byte) error {
	for _, end := range deadEnds {
		if end.pattern.Match(output) {
			return end.fault
		}
	}
	return nil
}

func bootArguments(m vm.Machine) []string {
	if m.Boot != metalv1.BootDisk || m.Hardware.Firmware.Type != metalv1.FirmwareBIOS {
		return []string{"-boot", "strict=on"}
	}
	return []string{
		"-boot", fmt.Sprintf("strict=on,reboot-timeout=%d", biosRetryDelay.Milliseconds()),
		"-chardev", fmt.Sprintf("ringbuf,id=%s,size=%d", biosLog, biosLogBytes), "-device", biosDevice,
	}
}

// BootFault returns why a running VM has failed to boot, or nil if it shows no sign of that.
func (h *Hypervisor) BootFault(id string) error {
	m := h.connectedMachine(id)
	if m == nil {
		return nil
	}
	if loop := m.bootLoop.Load(); loop != nil && time.Now().Before(loop.expiresAt) {
		return loop.fault
	}
	if m.showsGRUBPrompt.Load() {
		return errBootLoader
	}
	return faultIn(m.serialTail())
}

// FailedBootLog returns the end of a VM's serial log if that shows a failed boot, and otherwise nil.
// The guest will not repeat it after a live migration, so pass it to RestoreBootLog on the destination.
func (h *Hypervisor) FailedBootLog(id string) []byte {
	m := h.connectedMachine(id)
	if m == nil {
		return nil
	}
	if tail := m.serialTail(); faultIn(tail) != nil {
		return tail
	}
	return nil
}

// RestoreBootLog appends a result of FailedBootLog to the serial log of a VM that has arrived. It only logs
// a failure, which is no reason to abort the migration.
func (h *Hypervisor) RestoreBootLog(id string, output []byte) {
	if len(output) == 0 || len(output) > serialTailBytes {
		return
	}
	log, err := os.OpenFile(filepath.Join(h.vmDir(id), serialName), os.O_WRONLY|os.O_APPEND, 0)
	if err == nil {
		_, err = log.Write(output)
		err = errors.Join(err, log.Close())
	}
	if err != nil {
		h.Logger.Warn("failed to copy the serial log", "vm", id, "error", err)
	}
}

// connectedMachine returns nil unless the launch parameters of the VM's process are known.
func (h *Hypervisor) connectedMachine(id string) *machine {
	h.mu.Lock()
	defer h.mu.Unlock()
	if m := h.machines[id]; m != nil && m.everConnected() {
		return m
	}
	return nil
}

// recordReset notes that the guest has begun another boot, and whether repeated panics are the cause.
func (m *machine) recordReset(now time.Time) {
	panicked := panicReboot.Match(m.serialTail())
	m.resetAt.Store(&now)
	if !panicked {
		return
	}
	previous := m.panickedAt.Swap(&now)
	if previous == nil {
		return
	}
	if interval := now.Sub(*previous); interval < maxPanicInterval {
		m.bootLoop.Store(&bootLoop{fault: errPanicLoop, expiresAt: now.Add(2*interval + retryMargin)})
	}
}

// readBIOSLog consumes the new output of SeaBIOS, and records a failure to boot.
func (m *machine) readBIOSLog(ctx context.Context) error {
	if !m.hasBIOSLog.Load() {
		return nil
	}
	var output []byte
	if err := m.execute(ctx, "ringbuf-read", object{"device": biosLog, "size": biosLogBytes, "format": "base64"}, &output); err != nil {
		return fmt.Errorf("read the firmware's log: %w", err)
	}
	if bytes.Contains(output, []byte(biosFailure)) {
		m.bootLoop.Store(&bootLoop{fault: errNothingToBoot, expiresAt: time.Now().Add(retryMargin)})
	}
	return nil
}

// readTextScreen updates showsGRUBPrompt. It ignores the other dead ends, because Linux scrolls the screen
// by moving it in memory.
func (m *machine) readTextScreen(ctx context.Context) error {
	if !m.hasBIOSLog.Load() || !m.hasDisplay.Load() {
		return nil
	}
	var dump string
	err := m.execute(ctx, "human-monitor-command", object{"command-line": dumpTextScreen}, &dump)
	if err != nil && !errors.As(err, new(*qmp.Error)) { // QEMU does not promise to keep this command
		return fmt.Errorf("read the text screen: %w", err)
	}
	m.showsGRUBPrompt.Store(errors.Is(faultIn(screenText(dump)), errBootLoader))
	return nil
}

// screenText returns the characters in the output of dumpTextScreen.
func screenText(dump string) (text []byte) {
	for field := range strings.FieldsSeq(dump) {
		if cell, err := strconv.ParseUint(field, 0, 16); err == nil { // otherwise it is an address
			text = append(text, byte(cell)) // the high byte is the color
		}
	}
	return text
}

// serialTail returns the end of the serial log, or nil if the guest has been silent since it was started or reset.
func (m *machine) serialTail() []byte {
	m.mu.Lock()
	bootedAt := m.started.StartedAt
	m.mu.Unlock()
	if resetAt := m.resetAt.Load(); resetAt != nil {
		bootedAt = *resetAt
	}
	log, err := os.Open(filepath.Join(m.vmDir, serialName))
	if err != nil {
		return nil
	}
	defer log.Close()
	info, err := log.Stat()
	if err != nil || !info.ModTime().After(bootedAt) {
		return nil
	}
	tail := make([]byte, min(serialTailBytes, info.Size()))
	if _, err := log.ReadAt(tail, info.Size()-int64(len(tail))); err != nil {
		return nil
	}
	return tail
}
