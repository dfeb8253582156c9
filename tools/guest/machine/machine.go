// Package machine boots the test guest directly in QEMU with user-mode networking, for tests of the
// guest, its seed and its metadata.
package machine

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Kind is a boot method.
type Kind string

// Boot methods.
const (
	Q35  Kind = "q35"  // kernel and initrd
	UEFI Kind = "uefi" // disk boot with OVMF
	BIOS Kind = "bios" // disk boot with SeaBIOS
)

// Options configures [Start].
type Options struct {
	Kind Kind
	// Seed is the path of an ISO image, or "".
	Seed string
	// Metadata is a command that serves each connection to 169.254.169.254:80 on its standard input
	// and output.
	Metadata string
	// Disk is the path of the overlay disk, which is created if necessary. It defaults to a
	// temporary file.
	Disk string
}

// Machine is a running guest.
type Machine struct {
	t testing.TB
	// AgentSocket is the path of the guest agent's socket.
	AgentSocket string
	dir         string
	qemu        *proctest.Process
	http, ssh   string
}

// Start boots a guest and waits until it is ready. The guest is killed when the test ends.
func Start(t testing.TB, o Options) *Machine {
	t.Helper()
	m := &Machine{t: t, dir: t.TempDir()}
	// t.TempDir can exceed the maximum socket path length.
	sockets, err := os.MkdirTemp("", "guest")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(sockets) })
	m.AgentSocket = filepath.Join(sockets, "qga.sock")
	monitor := filepath.Join(sockets, "qmp.sock")

	cmd := exec.CommandContext(context.WithoutCancel(t.Context()), "qemu-system-x86_64", m.arguments(o, monitor)...)
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("console:\n%s", m.Console())
		}
	})
	m.qemu = proctest.Start(t, cmd)
	m.Until("the guest is ready", func() error {
		if !strings.Contains(m.Console(), " is ready: ") {
			return errors.New("no ready message on the console")
		}
		return nil
	})
	m.findPorts(monitor)
	return m
}

func (m *Machine) arguments(o Options, monitor string) []string {
	m.t.Helper()
	guest := proctest.Tool(m.t, "guest")
	image, memory := "disk.qcow2", "128"
	var boot []string
	switch o.Kind {
	case Q35:
		image = "rootfs.qcow2"
		boot = []string{
			"-kernel", filepath.Join(guest, "vmlinuz"), "-initrd", filepath.Join(guest, "initrd"),
			"-append", "console=ttyS0 quiet panic=-1 reboot=t",
		}
	case BIOS:
	case UEFI:
		memory = "256" // the kernel's EFI stub crashes in 128
		boot = []string{
			"-drive", "if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd",
			"-drive", "if=pflash,format=raw,snapshot=on,file=/usr/share/OVMF/OVMF_VARS_4M.fd",
		}
	default:
		m.t.Fatalf("unknown kind %q", o.Kind)
	}
	disk := o.Disk
	if disk == "" {
		disk = filepath.Join(m.dir, "disk.qcow2")
	}
	if _, err := os.Stat(disk); err != nil {
		create := exec.CommandContext(m.t.Context(), "qemu-img", "create", "-q", "-f", "qcow2", "-b", filepath.Join(guest, image), "-F", "qcow2", disk, "512M")
		proctest.Run(m.t, create)
	}
	network := "user,id=net,net=169.254.0.0/16,host=169.254.0.2,dns=169.254.0.3,dhcpstart=169.254.0.15," +
		"hostfwd=tcp:127.0.0.1:0-:80,hostfwd=tcp:127.0.0.1:0-:22"
	if o.Metadata != "" {
		network += ",guestfwd=tcp:169.254.169.254:80-cmd:" + o.Metadata
	}
	arguments := append(boot,
		"-machine", "q35", "-accel", "tcg", "-m", memory, "-nodefaults", "-no-user-config", "-display", "none",
		"-chardev", "file,id=serial,path="+m.consolePath(), "-serial", "chardev:serial",
		"-qmp", "unix:"+monitor+",server=on,wait=off",
		"-chardev", "socket,id=agent,server=on,wait=off,path="+m.AgentSocket,
		"-blockdev", "driver=file,node-name=file,filename="+disk, "-blockdev", "driver=qcow2,node-name=disk,file=file",
		"-device", "virtio-blk-pci,drive=disk",
		"-netdev", network, "-device", "virtio-net-pci,netdev=net,romfile=",
		"-device", "virtio-serial-pci", "-device", "virtserialport,chardev=agent,name=org.qemu.guest_agent.0",
		"-device", "virtio-rng-pci",
	)
	if o.Seed != "" {
		arguments = append(arguments, "-blockdev", "driver=file,node-name=seed,read-only=on,filename="+o.Seed, "-device", "virtio-blk-pci,drive=seed")
	}
	return arguments
}

func (m *Machine) consolePath() string { return filepath.Join(m.dir, "console.log") }

// Console returns the guest's serial output so far.
func (m *Machine) Console() string {
	output, _ := os.ReadFile(m.consolePath())
	return string(output)
}

// Get sends an HTTP GET to the guest, retrying on connection errors, and returns the body.
func (m *Machine) Get(path string) string {
	m.t.Helper()
	var body string
	m.Until("GET "+path, func() error {
		resp, err := m.client().Try(http.MethodGet, path, nil)
		if err != nil {
			return err
		}
		body = strings.TrimSuffix(string(resp.Body), "\n")
		return nil
	})
	return body
}

// Post sends an empty HTTP POST to the guest and requires status 200.
func (m *Machine) Post(path string) {
	m.t.Helper()
	m.client().Do(http.MethodPost, path, nil).Want(http.StatusOK)
}

func (m *Machine) client() apitest.Client {
	return apitest.Client{T: m.t, URL: "http://" + m.http}
}

// SSH returns the host address that is forwarded to the guest's SSH server.
func (m *Machine) SSH() string { return m.ssh }

// PowerOff presses the power button and waits for QEMU to exit.
func (m *Machine) PowerOff() {
	m.t.Helper()
	m.execute(filepath.Join(filepath.Dir(m.AgentSocket), "qmp.sock"), `{"execute":"system_powerdown"}`)
	_ = m.qemu.Wait()
}

// Until waits until f returns nil. It fails the test at once if QEMU exits.
func (m *Machine) Until(what string, f func() error) {
	m.t.Helper()
	wait.NoError(m.t, what, func() error {
		err := f()
		if err != nil && !m.qemu.Running() {
			m.t.Fatalf("%s: %v; QEMU has exited", what, err)
		}
		return err
	})
}

// findPorts looks up the forwarded host ports.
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

// execute runs a QMP command and returns its result.
func (m *Machine) execute(monitor, command string) json.RawMessage {
	m.t.Helper()
	conn, err := new(net.Dialer).DialContext(m.t.Context(), "unix", monitor)
	if err != nil {
		m.t.Fatal(err)
	}
	defer conn.Close()
	lines := bufio.NewScanner(conn)
	if !lines.Scan() {
		m.t.Fatalf("read QMP greeting: %v", lines.Err())
	}
	var result json.RawMessage
	for _, command := range []string{`{"execute":"qmp_capabilities"}`, command} {
		fmt.Fprintln(conn, command)
		for result = nil; result == nil; {
			var response struct{ Return, Error json.RawMessage }
			if !lines.Scan() {
				m.t.Fatalf("%s: no response: %v", command, lines.Err())
			}
			if err := json.Unmarshal(lines.Bytes(), &response); err != nil {
				m.t.Fatal(err)
			}
			if response.Error != nil {
				m.t.Fatalf("%s: %s", command, response.Error)
			}
			result = response.Return
		}
	}
	return result
}
