//go:build integration && soak

//soak:part guests

package guest_test

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"

	"freehold.dev/freehold/internal/metal/guest"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/tools/guest/machine"
)

// bridgeCommand makes the test binary relay stdin and stdout to a TCP address. QEMU's user-mode
// network runs it to reach the metadata service.
const bridgeCommand = "bridge"

func init() {
	subcommands[bridgeCommand] = func(args []string) int {
		if err := bridge(args[0]); err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 1
		}
		return 0
	}
}

func bridge(address string) error {
	conn, err := new(net.Dialer).DialContext(context.Background(), "tcp", address)
	if err != nil {
		return err
	}
	go func() {
		_, _ = io.Copy(conn, os.Stdin)
		_ = conn.(*net.TCPConn).CloseWrite()
	}()
	_, err = io.Copy(os.Stdout, conn)
	return err
}

func newKey(t *testing.T) (ssh.Signer, string) {
	t.Helper()
	_, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	signer, err := ssh.NewSignerFromKey(private)
	if err != nil {
		t.Fatal(err)
	}
	return signer, strings.TrimSpace(string(ssh.MarshalAuthorizedKey(signer.PublicKey())))
}

// shell runs a command in the guest, as root with the key.
func shell(m *machine.Machine, key ssh.Signer, command string) (string, error) {
	client, err := dial(m, key)
	if err != nil {
		return "", err
	}
	defer client.Close()
	session, err := client.NewSession()
	if err != nil {
		return "", err
	}
	defer session.Close()
	output, err := session.CombinedOutput(command)
	return string(output), err
}

// terminalSize returns the size of a PTY as seen in the guest.
func terminalSize(m *machine.Machine, key ssh.Signer) (string, error) {
	client, err := dial(m, key)
	if err != nil {
		return "", err
	}
	defer client.Close()
	session, err := client.NewSession()
	if err != nil {
		return "", err
	}
	defer session.Close()
	if err := session.RequestPty("xterm", 40, 100, ssh.TerminalModes{}); err != nil {
		return "", err
	}
	output, err := session.Output("stty size")
	return strings.TrimSpace(string(output)), err
}

func dial(m *machine.Machine, key ssh.Signer) (*ssh.Client, error) {
	return ssh.Dial("tcp", m.SSH(), &ssh.ClientConfig{
		User: "root", Auth: []ssh.AuthMethod{ssh.PublicKeys(key)}, HostKeyCallback: ssh.InsecureIgnoreHostKey(),
	})
}

// A real guest configures itself from the seed and receives updates, with and without its agent.
func TestRealGuest(t *testing.T) {
	guests, base := newGuests(t, "web-1")
	first, firstKey := newKey(t)
	data := vm.GuestData{
		ID: "web-1", InstanceID: "web-1", UID: uidBase + 3, Version: 1, Hostname: "web", SSHKeys: []string{firstKey}, Metadata: map[string]string{"role": "one"},
		UserData: "#cloud-config\nwrite_files:\n  - path: /etc/motto\n    content: hold fast\nruncmd:\n  - cp /etc/motto /done\n",
		Network: network.GuestConfig{
			MAC: "52:54:00:12:34:56", MTU: 1400,
			Addresses: []netip.Prefix{
				netip.MustParsePrefix("169.254.0.15/16"), netip.MustParsePrefix("fd00::2/64"),
				netip.MustParsePrefix("10.200.0.7/32"), netip.MustParsePrefix("fd01::7/128"),
			},
			Gateways: []netip.Addr{netip.MustParseAddr("169.254.0.2"), netip.MustParseAddr("fe80::2")},
			Routes: []network.Route{
				{To: netip.MustParsePrefix("10.201.0.0/16"), Via: netip.MustParseAddr("10.199.0.1"), Source: netip.MustParseAddr("10.200.0.7")},
			},
			DNS: []netip.Addr{netip.MustParseAddr("169.254.0.3")},
		},
	}
	seed, err := guests.Seed(t.Context(), data)
	if err != nil {
		t.Fatal(err)
	}
	guests.Update(data)
	service := serve(t, guests, data.ID)
	executable, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	m := machine.Start(t, machine.Options{
		Kind: machine.Q35, Seed: seed,
		Metadata: strings.Join([]string{executable, bridgeCommand, strings.TrimPrefix(service.URL, "http://")}, " "),
	})

	var described struct {
		Hostname   string `json:"hostname"`
		InstanceID string `json:"instance_id"`
	}
	if err := json.Unmarshal([]byte(m.Get("/")), &described); err != nil {
		t.Fatal(err)
	}
	if described.Hostname != "web" || described.InstanceID != "web-1" {
		t.Errorf("guest identity = %+v", described)
	}
	if got, want := m.Get("/addresses"), "169.254.0.15/16\n10.200.0.7/32\nfd00::2/64\nfd01::7/128"; !sameLines(got, want) {
		t.Errorf("addresses:\n%s\nwant:\n%s", got, want)
	}
	m.Until("user data has run", func() error {
		if output, err := shell(m, first, "cat /done"); err != nil || output != "hold fast" {
			return fmt.Errorf("%q, %w", output, err)
		}
		return nil
	})
	output, err := shell(m, first, "cat /etc/resolv.conf /sys/class/net/eth0/mtu; ip route; ip -6 route")
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"nameserver 169.254.0.3", "1400", "default via 169.254.0.2 dev eth0", "10.201.0.0/16 via 10.199.0.1 dev eth0  src 10.200.0.7",
		"default via fe80::2 dev eth0",
	} {
		if !strings.Contains(output, want) {
			t.Errorf("in the guest %q is missing:\n%s", want, output)
		}
	}

	if size, err := terminalSize(m, first); err != nil || size != "40 100" {
		t.Errorf("a terminal of 40 lines and 100 columns is %q, %v", size, err)
	}

	// Update through the agent of slot 3.
	socket := filepath.Join(base, "run", "3", "qga.sock")
	if err := os.MkdirAll(filepath.Dir(socket), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(m.AgentSocket, socket); err != nil {
		t.Fatal(err)
	}
	second, secondKey := newKey(t)
	data.Version, data.SSHKeys, data.Metadata = 2, []string{secondKey}, map[string]string{"role": "two"}
	data.SSHKeysGeneration, data.FormerSSHKeys = 2, []string{firstKey}
	m.Until("the guest accepts the new key", func() error {
		if !guests.InstallKeys(timeoutContext(t), data) {
			return errors.New("update timed out")
		}
		return nil
	})
	expectKeys(t, m, second, first)
	m.Until("the guest has the new metadata", func() error {
		if got := m.Get("/metadata"); !strings.Contains(got, `"role": "two"`) {
			return errors.New(got)
		}
		return nil
	})

	// Add and remove a session key.
	session, sessionKey := newKey(t)
	if !guests.SetSessionKeys(timeoutContext(t), data.ID, []string{sessionKey + guest.SessionKeySuffix}) {
		t.Fatal("adding the session key failed")
	}
	expectKeys(t, m, session)
	expectKeys(t, m, second)
	if !guests.SetSessionKeys(timeoutContext(t), data.ID, nil) {
		t.Fatal("removing the session key failed")
	}
	expectKeys(t, m, second, session)

	// Fall back to the metadata service when the agent fails.
	if err := os.Remove(socket); err != nil {
		t.Fatal(err)
	}
	failing := startAgent(t, base)
	failing.failWith = "no"
	failing.run()
	third, thirdKey := newKey(t)
	data.Version, data.SSHKeysGeneration, data.SSHKeys = 3, 3, []string{thirdKey}
	if !guests.InstallKeys(timeoutContext(t), data) {
		t.Fatal("the guest does not read the metadata service")
	}
	expectKeys(t, m, third, second)
	m.PowerOff()
}

// expectKeys checks that the guest accepts good and rejects bad.
func expectKeys(t *testing.T, m *machine.Machine, good ssh.Signer, bad ...ssh.Signer) {
	t.Helper()
	if output, err := shell(m, good, "hostname"); err != nil || output != "web\n" {
		t.Errorf("with the right key: %q, %v", output, err)
	}
	for _, key := range bad {
		if output, err := shell(m, key, "hostname"); err == nil {
			t.Errorf("with a former key: %q", output)
		}
	}
}

func sameLines(a, b string) bool {
	set := map[string]int{}
	for line := range strings.Lines(a + "\n") {
		set[line]++
	}
	for line := range strings.Lines(b + "\n") {
		set[line]--
	}
	for _, n := range set {
		if n != 0 {
			return false
		}
	}
	return true
}
