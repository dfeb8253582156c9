// Package machine starts the test guest with QEMU alone, on a network of QEMU's own: for tests of the guest, and of what
// it is told.
package machine

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

// Kind is a way to boot.
type Kind string

// The ways to boot.
const (
	Q35     Kind = "q35"     // kernel and initrd, on PCI
	MicroVM Kind = "microvm" // kernel and initrd, without PCI
	UEFI    Kind = "uefi"    // the boot disk, by OVMF
	BIOS    Kind = "bios"    // the boot disk, by SeaBIOS
)

// Options are what differs from a guest without a seed.
type Options struct {
	Kind Kind
	// Seed is the path of an ISO image, or "".
	Seed string
	// Metadata is what stands for 169.254.169.254:80: a command whose standard input and output are one connection.
	Metadata string
	// Disk is used again if it exists, and made on top of the guest's image otherwise. "" is one of its own.
	Disk string
}

// Machine is a running guest.
type Machine struct {
	t testing.TB
	// AgentSocket is where the guest agent answers.
	AgentSocket string
	dir         string
	ended       chan struct{}
	http, ssh   string
}

// Folder answers where the guest's files are.
func Folder(t testing.TB) string {
	t.Helper()
	dir := os.Getenv("FREEHOLD_GUEST")
	if dir == "" {
		t.Fatal("FREEHOLD_GUEST names no folder with a guest to boot: make guest, then FREEHOLD_GUEST=$PWD/build/guest")
	}
	return dir
}

// Start starts a guest and returns when it says that it is ready. It is killed at the test's end.
func Start(t testing.TB, o Options) *Machine {
	t.Helper()
	m := &Machine{t: t, dir: t.TempDir(), ended: make(chan struct{})}
	// The names of sockets must be short, and those of tests are not.
	sockets, err := os.MkdirTemp("", "guest")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(sockets) })
	m.AgentSocket = filepath.Join(sockets, "qga.sock")
	monitor := filepath.Join(sockets, "qmp.sock")

	cmd := exec.CommandContext(context.WithoutCancel(t.Context()), "qemu-system-x86_64", m.arguments(o, monitor)...)
	var complaints strings.Builder
	cmd.Stderr = &complaints
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		_ = cmd.Wait()
		close(m.ended)
	}()
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		<-m.ended
		if t.Failed() {
			t.Logf("console:\n%s\nqemu: %s", m.Console(), complaints.String())
		}
	})
	m.Until("the guest is ready", func() error {
		if !strings.Contains(m.Console(), " is ready: ") {
			return errors.New("it has not said so")
		}
		return nil
	})
	m.findPorts(monitor)
	return m
}

func (m *Machine) arguments(o Options, monitor string) []string {
	m.t.Helper()
	guest := Folder(m.t)
	image, memory, bus := "rootfs.qcow2", "128", "pci"
	var machine []string
	switch o.Kind {
	case Q35:
		machine = []string{"-machine", "q35"}
	case MicroVM:
		bus = "device"
		machine = []string{"-machine", "microvm"}
	case BIOS:
		image = "disk.qcow2"
		machine = []string{"-machine", "q35"}
	case UEFI:
		image, memory = "disk.qcow2", "256" // the kernel's EFI stub crashes in 128
		variables := filepath.Join(m.dir, "vars.fd")
		copyFile(m.t, variables, "/usr/share/OVMF/OVMF_VARS_4M.fd")
		machine = []string{
			"-machine", "q35",
			"-drive", "if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd",
			"-drive", "if=pflash,format=raw,file=" + variables,
		}
	default:
		m.t.Fatalf("unknown kind %q", o.Kind)
	}
	if image == "rootfs.qcow2" {
		machine = append(machine, "-kernel", filepath.Join(guest, "vmlinuz"), "-initrd", filepath.Join(guest, "initrd"),
			"-append", "console=ttyS0 quiet panic=-1 reboot=t tsc_early_khz="+strconv.Itoa(tscKHz()))
	}
	disk := o.Disk
	if disk == "" {
		disk = filepath.Join(m.dir, "disk.qcow2")
	}
	if _, err := os.Stat(disk); err != nil {
		create := exec.CommandContext(m.t.Context(), "qemu-img", "create", "-q", "-f", "qcow2", "-b", filepath.Join(guest, image), "-F", "qcow2", disk, "512M")
		if output, err := create.CombinedOutput(); err != nil {
			m.t.Fatalf("qemu-img: %v\n%s", err, output)
		}
	}
	network := "user,id=net,net=169.254.0.0/16,host=169.254.0.2,dns=169.254.0.3,dhcpstart=169.254.0.15," +
		"hostfwd=tcp:127.0.0.1:0-:80,hostfwd=tcp:127.0.0.1:0-:22"
	if o.Metadata != "" {
		network += ",guestfwd=tcp:169.254.169.254:80-cmd:" + o.Metadata
	}
	arguments := append(machine,
		"-accel", "tcg", "-m", memory, "-nodefaults", "-no-user-config", "-display", "none",
		"-chardev", "file,id=serial,path="+m.consolePath(), "-serial", "chardev:serial",
		"-qmp", "unix:"+monitor+",server=on,wait=off",
		"-chardev", "socket,id=agent,server=on,wait=off,path="+m.AgentSocket,
		"-blockdev", "driver=file,node-name=file,filename="+disk, "-blockdev", "driver=qcow2,node-name=disk,file=file",
		"-device", "virtio-blk-"+bus+",drive=disk",
		"-netdev", network, "-device", "virtio-net-"+bus+",netdev=net"+map[bool]string{true: ",romfile="}[bus == "pci"],
		"-device", "virtio-serial-"+bus, "-device", "virtserialport,chardev=agent,name=org.qemu.guest_agent.0",
		"-device", "virtio-rng-"+bus,
	)
	if o.Seed != "" {
		arguments = append(arguments, "-blockdev", "driver=file,node-name=seed,read-only=on,filename="+o.Seed, "-device", "virtio-blk-"+bus+",drive=seed")
	}
	return arguments
}

// tscKHz is what a microvm has to be told under emulation: it cannot measure it reliably.
func tscKHz() int {
	info, _ := os.ReadFile("/proc/cpuinfo")
	found := regexp.MustCompile(`(?m)^cpu MHz\s*: ([0-9.]+)`).FindSubmatch(info)
	if found == nil {
		return 2_000_000
	}
	mhz, _ := strconv.ParseFloat(string(found[1]), 64)
	return int(mhz * 1000)
}

func (m *Machine) consolePath() string { return filepath.Join(m.dir, "console.log") }

// Console answers what the guest has said on its serial port.
func (m *Machine) Console() string {
	output, _ := os.ReadFile(m.consolePath())
	return string(output)
}

// Get asks the guest over HTTP, and answers the body of its answer.
func (m *Machine) Get(path string) string {
	m.t.Helper()
	var body string
	m.Until("GET "+path, func() error {
		request, err := http.NewRequestWithContext(m.t.Context(), http.MethodGet, "http://"+m.http+path, nil)
		if err != nil {
			return err
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		content, err := io.ReadAll(response.Body)
		body = strings.TrimSuffix(string(content), "\n")
		return err
	})
	return body
}

// Post is Get's counterpart without a body to send.
func (m *Machine) Post(path string) {
	m.t.Helper()
	request, err := http.NewRequestWithContext(m.t.Context(), http.MethodPost, "http://"+m.http+path, nil)
	if err != nil {
		m.t.Fatal(err)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		m.t.Fatal(err)
	}
	response.Body.Close()
	if response.StatusCode != http.StatusOK {
		m.t.Fatalf("POST %s: %s", path, response.Status)
	}
}

// SSH is the address of the guest's SSH server, as the host reaches it.
func (m *Machine) SSH() string { return m.ssh }

// PowerOff presses the power button and returns when the guest is gone.
func (m *Machine) PowerOff() {
	m.t.Helper()
	m.execute(filepath.Join(filepath.Dir(m.AgentSocket), "qmp.sock"), `{"execute":"system_powerdown"}`)
	wait.Receive(m.t, "the guest powers off", m.ended)
}

// Until waits until f returns nil. It fails the test at once if QEMU exits.
func (m *Machine) Until(what string, f func() error) {
	m.t.Helper()
	wait.NoError(m.t, what, func() error {
		err := f()
		select {
		case <-m.ended:
			if err != nil {
				m.t.Fatalf("%s: %v; QEMU has exited", what, err)
			}
		default:
		}
		return err
	})
}

// findPorts asks QEMU which ports of the host lead to the guest's.
func (m *Machine) findPorts(monitor string) {
	m.t.Helper()
	var text string
	if err := json.Unmarshal(m.execute(monitor, `{"execute":"human-monitor-command","arguments":{"command-line":"info usernet"}}`), &text); err != nil {
		m.t.Fatal(err)
	}
	for _, found := range regexp.MustCompile(`HOST_FORWARD\]\s+\d+\s+127\.0\.0\.1\s+(\d+)\s+\S+\s+(\d+)`).FindAllStringSubmatch(text, -1) {
		address := net.JoinHostPort("127.0.0.1", found[1])
		switch found[2] {
		case "80":
			m.http = address
		case "22":
			m.ssh = address
		}
	}
	if m.http == "" || m.ssh == "" {
		m.t.Fatalf("no ports in:\n%s", text)
	}
}

// execute gives QEMU's monitor a command, and answers its result.
func (m *Machine) execute(monitor, command string) json.RawMessage {
	m.t.Helper()
	conn, err := new(net.Dialer).DialContext(m.t.Context(), "unix", monitor)
	if err != nil {
		m.t.Fatal(err)
	}
	defer conn.Close()
	lines := bufio.NewScanner(conn)
	if !lines.Scan() {
		m.t.Fatalf("no greeting of the monitor: %v", lines.Err())
	}
	var result json.RawMessage
	for _, command := range []string{`{"execute":"qmp_capabilities"}`, command} {
		fmt.Fprintln(conn, command)
		for result = nil; result == nil; {
			var answer struct{ Return, Error json.RawMessage }
			if !lines.Scan() {
				m.t.Fatalf("%s: no answer: %v", command, lines.Err())
			}
			if err := json.Unmarshal(lines.Bytes(), &answer); err != nil {
				m.t.Fatal(err)
			}
			if answer.Error != nil {
				m.t.Fatalf("%s: %s", command, answer.Error)
			}
			result = answer.Return
		}
	}
	return result
}

func copyFile(t testing.TB, to, from string) {
	t.Helper()
	content, err := os.ReadFile(from)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(to, content, 0o600); err != nil {
		t.Fatal(err)
	}
}
