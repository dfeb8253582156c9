// Command init is PID 1 of the test guest. Like a cloud image, it configures the system from a
// NoCloud seed and the metadata service. It also serves diagnostics over HTTP for tests.
//
// It starts in the initramfs, loads kernel modules, and grows and switches to the root file system.
package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"time"

	"github.com/cenkalti/backoff/v7"
	"golang.org/x/sys/unix"
)

func main() {
	if os.Getpid() != 1 {
		fmt.Fprintln(os.Stderr, "init: must run as PID 1")
		os.Exit(2)
	}
	ctx, cancel := context.WithCancel(context.Background())
	g := &guest{cancel: cancel}
	if err := g.boot(ctx); err != nil {
		g.logf("cannot boot: %v", err)
		select {}
	}
	g.serve(ctx)
}

type guest struct {
	console   *os.File
	cancel    context.CancelFunc
	processes processes
	identity  identity
	journal   journal
	volumes   volumes
}

// logf prints a line on the console.
func (g *guest) logf(format string, args ...any) {
	if g.console == nil {
		g.console, _ = os.OpenFile("/dev/console", os.O_WRONLY, 0)
	}
	if g.console != nil {
		fmt.Fprintf(g.console, "freehold: "+format+"\r\n", args...)
	}
}

// boot mounts the root file system and configures the network.
func (g *guest) boot(ctx context.Context) error {
	for _, m := range []struct{ kind, dir string }{{"devtmpfs", "/dev"}, {"proc", "/proc"}, {"sysfs", "/sys"}} {
		if err := unix.Mount(m.kind, m.dir, m.kind, 0, ""); err != nil && err != unix.EBUSY {
			return fmt.Errorf("mount %s: %w", m.dir, err)
		}
	}
	if err := loadModules("/modules"); err != nil {
		g.logf("%v", err)
	}
	if err := g.volumes.open(); err != nil {
		return err
	}
	root, err := waitFor(ctx, 30*time.Second, rootDevice)
	if err != nil {
		return err
	}
	if err := growPartition(root); err != nil {
		g.logf("grow root partition: %v", err)
	}
	if err := enterRoot(root); err != nil {
		return err
	}
	if err := growFileSystem("/", root); err != nil {
		g.logf("grow root file system: %v", err)
	}
	if err := g.prepare(ctx); err != nil {
		return err
	}
	s, err := readSeed()
	if err != nil {
		g.logf("no seed: %v", err)
	}
	g.identity.setSeed(s)
	for _, link := range links() {
		if err := g.configureLink(ctx, link, s.network); err != nil {
			g.logf("network: %v", err)
		}
	}
	return nil
}

// prepare sets up the environment, busybox links and virtio port links.
func (g *guest) prepare(ctx context.Context) error {
	for name, value := range map[string]string{"PATH": "/sbin:/bin:/usr/sbin:/usr/bin", "HOME": "/root"} {
		if err := os.Setenv(name, value); err != nil {
			return fmt.Errorf("set %s: %w", name, err)
		}
	}
	if !exists("/bin/sh") {
		if err := g.processes.run(exec.CommandContext(ctx, "/bin/busybox", "--install", "-s", "/bin")); err != nil {
			return fmt.Errorf("busybox: %w", err)
		}
	}
	if err := os.MkdirAll(portsDir, 0o755); err != nil {
		return err
	}
	ports, _ := filepath.Glob("/sys/class/virtio-ports/*/name")
	for _, port := range ports {
		name, err := os.ReadFile(port)
		if err == nil {
			err = os.Symlink("/dev/"+filepath.Base(filepath.Dir(port)), filepath.Join(portsDir, strings.TrimSpace(string(name))))
		}
		if err != nil {
			return fmt.Errorf("link a virtio port: %w", err)
		}
	}
	return nil
}

// portsDir holds links to the virtio serial ports by name, as udev would create.
const portsDir = "/dev/virtio-ports"

// service is a binary that a derived image may add. It finds the user data in /run/user-data.
const service = "/sbin/service"

// serve starts all services and blocks until shutdown.
func (g *guest) serve(ctx context.Context) {
	go g.processes.reap(ctx)
	go g.processes.supervise(ctx, "/sbin/dropbear", "-F", "-E", "-R", "-s", "-p", "22")
	if port := filepath.Join(portsDir, "org.qemu.guest_agent.0"); exists(port) {
		go g.processes.supervise(ctx, "/sbin/qemu-ga", "-m", "virtio-serial", "-p", port, "-t", "/run")
	}
	if exists(service) {
		if err := os.WriteFile("/run/user-data", g.identity.seed.userData, 0o600); err != nil {
			g.logf("%v", err)
		}
		go g.processes.supervise(ctx, service)
	}
	if err := g.listen(ctx); err != nil {
		g.logf("%v", err)
	}
	g.logf("%s is ready: instance %s, boot %s, %.1f s after the kernel; ssh root@ port 22, http port 80",
		hostname(), g.identity.instance(), bootID(), uptime().Seconds())
	go g.processes.shell(ctx)
	if exists(journalMarker()) {
		g.journal.start(journalInterval)
	}
	firstBootDone := make(chan struct{})
	go func() {
		defer close(firstBootDone)
		g.firstBoot(ctx)
	}()
	go g.followMetadata(ctx)
	go g.watchPowerButton()

	// busybox's poweroff and reboot send these signals.
	signals := make(chan os.Signal, 4)
	signal.Notify(signals, unix.SIGUSR1, unix.SIGUSR2, unix.SIGTERM, unix.SIGINT)
	sig := <-signals
	select {
	case <-firstBootDone: // User data that powers off must be recorded as done first.
	case <-time.After(5 * time.Second):
	}
	switch sig {
	case unix.SIGUSR1, unix.SIGUSR2:
		g.shutdown(ctx, unix.LINUX_REBOOT_CMD_POWER_OFF)
	default:
		g.shutdown(ctx, unix.LINUX_REBOOT_CMD_RESTART)
	}
}

// shutdown stops all processes and powers off or reboots. It does not return.
func (g *guest) shutdown(ctx context.Context, how int) {
	g.logf("shutting down")
	g.journal.stop()
	g.cancel()
	terminateAll(context.WithoutCancel(ctx), 2*time.Second)
	unix.Sync()
	if err := unix.Mount("", "/", "", unix.MS_REMOUNT|unix.MS_RDONLY, ""); err != nil {
		g.logf("remount root read-only: %v", err)
	}
	if err := unix.Reboot(how); err != nil {
		g.logf("reboot: %v", err)
	}
	select {}
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func hostname() string {
	name, _ := os.Hostname()
	return name
}

func bootID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(id))
}

func uptime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now)
	return time.Duration(now.Nano())
}

// waitFor polls try until it succeeds. After the timeout, it returns the last error.
func waitFor[T any](ctx context.Context, timeout time.Duration, try func() (T, error)) (T, error) {
	result, err := backoff.Retry(ctx, try, backoff.WithBackOff(backoff.NewConstantBackOff(10*time.Millisecond)), backoff.WithMaxElapsedTime(timeout))
	return result, backoff.LastError(err)
}

// pause waits for d. It returns false if ctx is done first.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}
