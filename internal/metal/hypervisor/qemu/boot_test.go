package qemu

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestFaultIn(t *testing.T) {
	const (
		menu      = "BdsDxe: Press any key to enter the Boot Manager Menu.\r\n"
		initramfs = "\r\n(initramfs) \x1b[6n"
		panicked  = "[    1.52] ---[ end Kernel panic - not syncing: VFS: Unable to mount root fs ]---\r\n"
		newBoot   = "[    0.000000] Linux version 6.1\r\n"
	)
	for _, c := range []struct {
		output string
		want   error
	}{
		{"", nil},
		{menu, errNothingToBoot},
		{menu + "\x1b[33m\x1b[40mShell> \x1b[0m\x1b[37m\x1b[40m", errNothingToBoot},
		{menu + "login: ", nil},
		{"Shell> ", nil},
		{"\n\rgrub> ", errBootLoader},
		{"\n\rgrub rescue> \x1b[?25h", errBootLoader},
		{"\n\rgrub> boot\n\r", nil},
		{initramfs, errInitramfs},
		{initramfs + "[   95.1] random: crng init done\r\n", errInitramfs},
		{initramfs + "exit\r\n", nil},
		{initramfs + newBoot, nil},
		{panicked, errKernelPanic},
		{panicked + "[    2.1] clocksource: Switched to tsc\r\n", errKernelPanic},
		{panicked + newBoot, nil},
	} {
		if got := faultIn([]byte(c.output)); !errors.Is(got, c.want) {
			t.Errorf("%q: got %v, want %v", c.output, got, c.want)
		}
	}
}

func TestSerialTailOmitsEarlierBoots(t *testing.T) {
	m := newMachine(t.TempDir(), "", nil, 0, func() {})
	path := filepath.Join(m.vmDir, serialName)
	writtenAt := time.Unix(1e9, 0)
	pathtest.Must(t, os.WriteFile(path, []byte("grub> "), 0o600))
	pathtest.Must(t, os.Chtimes(path, writtenAt, writtenAt))
	check := func(when, want string) {
		t.Helper()
		if got := m.serialTail(); string(got) != want {
			t.Errorf("%s: got %q, want %q", when, got, want)
		}
	}
	m.started.StartedAt = writtenAt.Add(time.Second)
	check("in a later process", "")
	m.started.StartedAt = writtenAt.Add(-time.Second)
	check("in the same process", "grub> ")
	m.event("RESET")
	check("after a reset", "")
}

func TestOnlyRepeatedPanicsAreABootLoop(t *testing.T) {
	const panicked = "[    1.5] Kernel Offset: disabled\r\n[    1.5] Rebooting in 1 seconds..\r\n"
	m := newMachine(t.TempDir(), "", nil, 0, func() {})
	path := filepath.Join(m.vmDir, serialName)
	now := time.Unix(1e9, 0)
	for i, boot := range []struct {
		output string
		lasts  time.Duration
		loops  bool
	}{
		{panicked, time.Second, false},
		{"[    9.0] reboot: machine restart\r\n", time.Second, false},
		{panicked, time.Hour, false},
		{panicked, time.Second, true},
	} {
		now = now.Add(boot.lasts)
		pathtest.Must(t, os.WriteFile(path, []byte(boot.output), 0o600))
		pathtest.Must(t, os.Chtimes(path, now, now))
		m.recordReset(now)
		m.recordReset(now) // SeaBIOS resets the machine once more
		if got := m.bootLoop.Load() != nil; got != boot.loops {
			t.Errorf("boot %d: loop is %t, want %t", i, got, boot.loops)
		}
	}
}
