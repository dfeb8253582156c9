// Package qemutest runs test VMs on real QEMU, with a guest that is controlled over its serial
// port. It requires root, QEMU and FREEHOLD_GUEST, the directory built by `make guest`.
package qemutest

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest/guest/content"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/supervisor"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

// UIDBase is the first UID of test VMs.
const UIDBase = 200000

// Main implements TestMain. If the first argument names one of commands, Main runs it with the
// remaining arguments instead of running the tests.
func Main(m *testing.M, commands map[string]func(arguments []string)) {
	if len(os.Args) > 1 {
		if command := commands[os.Args[1]]; command != nil {
			command(os.Args[2:])
			os.Exit(0)
		}
	}
	code := m.Run()
	if shared.dir != "" {
		os.RemoveAll(shared.dir)
	}
	os.Exit(code)
}

// shared holds the guest image and host information, prepared once per test binary.
var shared struct {
	once sync.Once
	dir  string
	err  error
	host qemu.Host
}

func prepare(ctx context.Context) error {
	guestDir := os.Getenv("FREEHOLD_GUEST")
	if guestDir == "" {
		return fmt.Errorf("FREEHOLD_GUEST is not set: run `make guest` and set it to build/guest")
	}
	var err error
	if shared.dir, err = os.MkdirTemp("", "fh-guest-"); err != nil {
		return fmt.Errorf("create guest directory: %w", err)
	}
	if err := os.Chmod(shared.dir, 0o711); err != nil {
		return err
	}
	kernel, err := os.ReadFile(filepath.Join(guestDir, "vmlinuz"))
	if err != nil {
		return fmt.Errorf("read guest kernel: %w", err)
	}
	modules, err := os.ReadFile(filepath.Join(guestDir, "initrd"))
	if err != nil {
		return fmt.Errorf("read guest modules: %w", err)
	}
	build := exec.CommandContext(ctx, "go", "build", "-buildvcs=false", "-trimpath", "-ldflags", "-s -w", "-o", shared.dir,
		"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest/guest", "freehold.dev/freehold/cmd/metald-launch")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build guest and launcher: %w: %s", err, out)
	}
	init, err := os.ReadFile(filepath.Join(shared.dir, "guest"))
	if err != nil {
		return fmt.Errorf("read guest init: %w", err)
	}
	// The kernel unpacks concatenated archives in order, so the second one replaces init.
	initrd := append(pad(modules), archive("init", init)...)
	for name, data := range map[string][]byte{"vmlinuz": kernel, "initrd": initrd} {
		if err := os.WriteFile(filepath.Join(shared.dir, name), data, 0o644); err != nil {
			return fmt.Errorf("write guest image: %w", err)
		}
	}
	shared.host, err = qemu.Detect(ctx, qemu.DetectConfig{UID: UIDBase, GID: UIDBase, AllowEmulation: true})
	return err
}

// pad appends zeros to b until its length is a multiple of four, as cpio requires.
func pad(b []byte) []byte { return append(b, make([]byte, -len(b)&3)...) }

// archive returns a newc cpio archive containing one executable.
func archive(name string, data []byte) []byte {
	var out []byte
	entry := func(name string, mode int, data []byte) {
		header := fmt.Appendf(nil, "070701%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x",
			1, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(name)+1, 0)
		header = append(header, name+"\x00"...)
		out = pad(append(out, header...))
		out = pad(append(out, data...))
	}
	entry(name, 0o100755, data)
	entry("TRAILER!!!", 0, nil)
	return out
}

// Rig is a Hypervisor in a temporary directory.
type Rig struct {
	*qemu.Hypervisor
	Config qemu.Config
	t      testing.TB
	mu     sync.Mutex
	// changes holds a channel per VM that is closed on its next state change.
	changes map[string]chan struct{}
}

// New returns a Rig that is cleaned up with the test. The adjust functions may modify its
// configuration.
func New(t testing.TB, adjust ...func(*qemu.Config)) *Rig {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Fatal("virtual machines need root")
	}
	shared.once.Do(func() { shared.err = prepare(t.Context()) })
	if shared.err != nil {
		t.Fatal(shared.err)
	}
	base, err := os.MkdirTemp("", "fh-")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(base, 0o711); err != nil {
		t.Fatal(err)
	}
	prefix := strings.TrimPrefix(filepath.Base(base), "fh-") + "x"
	groups, err := qemu.OpenCgroups("freehold-" + prefix)
	if err != nil {
		t.Fatal(err)
	}
	r := &Rig{t: t, changes: map[string]chan struct{}{}, Config: qemu.Config{
		BaseDir: base, NamePrefix: prefix, UIDBase: UIDBase, Host: shared.host, LaunchCommand: []string{filepath.Join(shared.dir, "metald-launch")},
		Supervisor: supervisor.Detached{}, Cgroups: groups, Logger: slog.New(slog.NewTextHandler(t.Output(), nil)),
		CommandTimeout: wait.Timeout, LaunchTimeout: wait.Timeout,
	}}
	for _, f := range adjust {
		f(&r.Config)
	}
	r.Open()
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
		defer cancel()
		entries, err := os.ReadDir(filepath.Join(base, "vms"))
		if err != nil {
			t.Error(err)
		}
		for _, e := range entries {
			if err := r.Kill(ctx, e.Name()); err != nil {
				t.Error(err)
			}
			if err := r.Remove(ctx, e.Name()); err != nil {
				t.Error(err)
			}
		}
		r.Close()
		if err := groups.Close(); err != nil {
			t.Error(err)
		}
		if err := os.RemoveAll(base); err != nil {
			t.Error(err)
		}
	})
	return r
}

// Open creates a new Hypervisor to simulate a daemon restart. Close the previous one first.
func (r *Rig) Open() {
	r.t.Helper()
	h, err := qemu.New(r.Config)
	if err != nil {
		r.t.Fatal(err)
	}
	h.OnChange(func(id string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		if c := r.changes[id]; c != nil {
			close(c)
			delete(r.changes, id)
		}
	})
	r.Hypervisor = h
}

// Machine creates a disk and returns a VM that boots the test guest.
func (r *Rig) Machine(id string, slot int, diskBytes int64) vm.Machine {
	r.t.Helper()
	dir := filepath.Join(r.Config.BaseDir, "vms", id)
	if err := os.MkdirAll(dir, 0o711); err != nil {
		r.t.Fatal(err)
	}
	path := filepath.Join(dir, "disk.0.qcow2")
	r.QEMUImg("create", "-q", "-f", "qcow2", path, fmt.Sprint(diskBytes))
	r.Own(path, slot)
	m := vm.Machine{
		ID: id, Slot: slot, RestartGeneration: 1, Compute: metalv1.Compute{CPUMillicores: 1000, MemoryMiB: 96}, Boot: metalv1.BootKernel,
		Kernel: filepath.Join(shared.dir, "vmlinuz"), Initrd: filepath.Join(shared.dir, "initrd"), Cmdline: "quiet",
		Disk: vm.Disk{Path: path, Format: image.QCOW2, Bytes: diskBytes}, MAC: fmt.Sprintf("52:54:00:00:00:%02x", slot),
	}
	r.Pin(&m, "")
	return m
}

// Pin replaces m.Hardware with newly chosen hardware that uses the given firmware.
func (r *Rig) Pin(m *vm.Machine, firmware metalv1.Firmware) {
	r.t.Helper()
	m.Hardware = vm.Hardware{}
	var err error
	if m.Hardware, err = r.PinHardware(r.t.Context(), *m, firmware); err != nil {
		r.t.Fatal(err)
	}
}

// Own makes the slot's user the owner of path.
func (r *Rig) Own(path string, slot int) {
	r.t.Helper()
	if err := os.Chown(path, UIDBase+slot, UIDBase); err != nil {
		r.t.Fatal(err)
	}
	if err := os.Chmod(path, 0o600); err != nil {
		r.t.Fatal(err)
	}
}

// QEMUImg runs qemu-img.
func (r *Rig) QEMUImg(arguments ...string) {
	r.t.Helper()
	if out, err := exec.CommandContext(r.t.Context(), "qemu-img", arguments...).CombinedOutput(); err != nil {
		r.t.Fatalf("qemu-img %v: %v: %s", arguments, err, out)
	}
}

// Start launches the machine and waits until its guest is ready.
func (r *Rig) Start(m vm.Machine) *Guest {
	r.t.Helper()
	if err := r.Launch(r.t.Context(), m); err != nil {
		r.t.Fatal(err)
	}
	return r.Attach(m)
}

// Await waits for the VM to reach a state. It does not poll, so it also verifies change
// notifications.
func (r *Rig) Await(id string, want vm.InstanceState) vm.Instance {
	r.t.Helper()
	for {
		r.mu.Lock()
		changed := r.changes[id]
		if changed == nil {
			changed = make(chan struct{})
			r.changes[id] = changed
		}
		r.mu.Unlock()
		i := r.MustProbe(id)
		if i.State == want {
			return i
		}
		wait.Receive(r.t, fmt.Sprintf("%s changes from %s to %s", id, i.State, want), changed)
	}
}

// MustProbe probes a VM and fails the test on error.
func (r *Rig) MustProbe(id string) vm.Instance {
	r.t.Helper()
	i, err := r.Probe(r.t.Context(), id)
	if err != nil {
		r.t.Fatal(err)
	}
	return i
}

// Guest is a connection to the test guest's serial port.
type Guest struct {
	t       testing.TB
	log     string
	conn    net.Conn
	replies *bufio.Reader
}

// Attach connects to a running VM and waits until its guest is ready.
func (r *Rig) Attach(m vm.Machine) *Guest {
	r.t.Helper()
	g := &Guest{t: r.t, log: filepath.Join(r.Config.BaseDir, "vms", m.ID, "serial.log")}
	g.AwaitBoots(1)
	socket := filepath.Join(r.Config.BaseDir, "run", fmt.Sprint(m.Slot), "serial.sock")
	var err error
	if g.conn, err = (&net.Dialer{}).DialContext(r.t.Context(), "unix", socket); err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { g.conn.Close() })
	g.replies = bufio.NewReader(g.conn)
	return g
}

// AwaitBoots waits until the guest has booted at least n times.
func (g *Guest) AwaitBoots(n int) {
	g.t.Helper()
	wait.Until(g.t, fmt.Sprintf("the serial log shows %d boots", n), func() (any, bool) {
		log, err := os.ReadFile(g.log)
		if err != nil {
			return err, false
		}
		return log, bytes.Count(log, []byte("ready ")) >= n
	})
}

// Send sends a command without waiting for the reply.
func (g *Guest) Send(command string) {
	g.t.Helper()
	if _, err := io.WriteString(g.conn, command+"\n"); err != nil {
		g.t.Fatal(err)
	}
}

// Receive returns the next reply.
func (g *Guest) Receive() string {
	g.t.Helper()
	if err := g.conn.SetReadDeadline(time.Now().Add(wait.Timeout)); err != nil {
		g.t.Fatal(err)
	}
	for {
		line, err := g.replies.ReadString('\n')
		if err != nil {
			g.t.Fatalf("read guest reply: %v", err)
		}
		if reply, ok := strings.CutPrefix(strings.TrimSpace(line), "= "); ok {
			if reason, failed := strings.CutPrefix(reply, "error: "); failed {
				g.t.Fatalf("guest command failed: %s", reason)
			}
			return reply
		}
	}
}

// Run sends a command and returns its reply.
func (g *Guest) Run(format string, arguments ...any) string {
	g.t.Helper()
	g.Send(fmt.Sprintf(format, arguments...))
	return g.Receive()
}

// Sum returns the SHA-256 of the data that the "write" command generates from seed.
func Sum(seed uint64, length int64) string {
	h := sha256.New()
	if _, err := io.CopyN(h, content.Of(seed), length); err != nil {
		panic(err) // the reader never fails
	}
	return hex.EncodeToString(h.Sum(nil))
}
