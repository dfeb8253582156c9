package mesh

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/cenkalti/backoff/v7"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"
	"golang.zx2c4.com/wireguard/ipc"
	"golang.zx2c4.com/wireguard/tun"
)

// startTimeout is how long the userspace process has to create its interface.
const startTimeout = 30 * time.Second

const readyLine = "ready"

// startProcess starts userspace WireGuard. The process runs until its interface is deleted.
func (m *Mesh) startProcess(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	log, err := os.OpenFile(filepath.Join(m.BaseDir, "mesh.log"), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return fmt.Errorf("create log of userspace WireGuard: %w", err)
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	reader, writer, err := os.Pipe()
	if err != nil {
		return fmt.Errorf("create readiness pipe: %w", err)
	}
	defer func() { _ = reader.Close() }()
	command := slices.Concat(m.Command, []string{m.Device})
	cmd := exec.Command(command[0], command[1:]...) //nolint:noctx // must outlive ctx
	cmd.Dir = "/"
	cmd.Stdout = writer
	cmd.Stderr = log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		_ = writer.Close()
		return fmt.Errorf("start userspace WireGuard: %w", err)
	}
	_ = writer.Close()
	go func() { _ = cmd.Wait() }() // reap the child
	// A deadline in the past interrupts the read below.
	stop := context.AfterFunc(ctx, func() { _ = reader.SetReadDeadline(time.Unix(1, 0)) })
	defer stop()
	if line, err := bufio.NewReader(reader).ReadString('\n'); line != readyLine+"\n" {
		_ = cmd.Process.Kill()
		return fmt.Errorf("userspace WireGuard failed to start (see mesh.log): %w", err)
	}
	m.Logger.InfoContext(ctx, "kernel WireGuard is unavailable; using the userspace implementation", "device", m.Device)
	return nil
}

// Main runs userspace WireGuard on the interface named by its only argument, until the interface is
// deleted or it receives SIGTERM. It returns an exit code.
func Main(arguments []string, out, stderr io.Writer) int {
	if len(arguments) != 1 {
		_, _ = fmt.Fprintln(stderr, "usage: mesh-run DEVICE (internal command run by metald)")
		return 2
	}
	if err := run(arguments[0], out, stderr); err != nil {
		_, _ = fmt.Fprintln(stderr, "mesh:", err)
		return 1
	}
	return 0
}

func run(name string, out, stderr io.Writer) error {
	// Survive the exit of the parent and its terminal.
	signal.Ignore(syscall.SIGHUP, syscall.SIGINT, syscall.SIGPIPE)
	sigterm := make(chan os.Signal, 1)
	signal.Notify(sigterm, unix.SIGTERM)

	iface, err := tun.CreateTUN(name, MTU)
	if err != nil {
		return fmt.Errorf("create interface: %w", err)
	}
	logger := &device.Logger{Verbosef: device.DiscardLogf, Errorf: func(format string, args ...any) {
		_, _ = fmt.Fprintf(stderr, format+"\n", args...)
	}}
	wireguard := device.NewDevice(iface, conn.NewDefaultBind(), logger)
	defer wireguard.Close()
	// A previous process that is still exiting may hold the socket.
	file, err := backoff.Retry(context.Background(), func() (*os.File, error) { return ipc.UAPIOpen(name) },
		backoff.WithBackOff(backoff.NewConstantBackOff(50*time.Millisecond)), backoff.WithMaxElapsedTime(startTimeout/2))
	if err != nil {
		return fmt.Errorf("open the control socket: %w", backoff.LastError(err))
	}
	control, err := ipc.UAPIListen(name, file)
	if err != nil {
		return fmt.Errorf("listen on the control socket: %w", err)
	}
	defer func() { _ = control.Close() }()
	failed := make(chan error, 1)
	go func() { failed <- serve(control, wireguard) }()
	if _, err := fmt.Fprintln(out, readyLine); err != nil {
		return fmt.Errorf("report readiness: %w", err)
	}
	select {
	case <-sigterm:
		return nil
	case <-wireguard.Wait():
		return nil
	case err := <-failed:
		return err
	}
}

func serve(control net.Listener, wireguard *device.Device) error {
	for {
		c, err := control.Accept()
		if err != nil {
			return fmt.Errorf("serve the control socket: %w", err)
		}
		go wireguard.IpcHandle(c)
	}
}
