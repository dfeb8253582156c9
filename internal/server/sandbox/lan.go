package sandbox

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// The last bytes of the addresses on a [lan].
const (
	gatewayAddress                    = 1
	hostAddresses                     = 10 // plus the host's number
	firstPoolAddress, lastPoolAddress = 100, 254
)

// lan is a bridge that connects this machine to one network namespace for each host. It has no
// route to other networks. Its names and addresses derive from an ID that is kept in the data
// directory, so a sandbox takes over whatever a killed one has left behind.
type lan struct {
	id string // five lowercase letters
	// dir holds the hosts' base directories.
	dir string
}

func openLAN(dir string) (*lan, error) {
	if err := errors.Join(os.MkdirAll(dir, 0o700), os.Chmod(dir, 0o711)); err != nil {
		return nil, fmt.Errorf("create directory of hosts: %w", err)
	}
	path := filepath.Join(dir, "id")
	id, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		for _, c := range []byte(rand.Text()[:5]) {
			id = append(id, 'a'+c%26)
		}
		err = atomicfile.Write(path, id, 0o600)
	}
	return &lan{id: string(id), dir: dir}, err
}

// address returns an address in 198.19.0.0/16, which is reserved for test networks.
func (l *lan) address(last int) netip.Addr {
	return netip.AddrFrom4([4]byte{198, 19, byte(crc32.ChecksumIEEE([]byte(l.id))), byte(last)})
}

func (l *lan) bridge() string { return "fhdev" + l.id }

// port returns the name of the bridge's end of a host's link.
func (l *lan) port(host int) string { return "fhdev" + l.prefix(host) }

// mountPoint is where dir is mounted. VMs run as other users, who cannot search the data directory.
func (l *lan) mountPoint() string { return "/run/freehold-dev-" + l.id }

// prefix returns the name prefix of a host's devices and namespaces. Hosts are numbered from 1.
func (l *lan) prefix(host int) string { return l.id + string(rune('a'+host-1)) }

// namespace returns the name of a host's namespace. The namespaces of the host's VMs have the same
// prefix, which lets down find them.
func (l *lan) namespace(host int) string { return "fh-" + l.prefix(host) + "host" }

// up creates the bridge, the mount and the namespaces of those hosts that are not powered off, unless they exist.
func (l *lan) up(ctx context.Context, hosts int) error {
	if _, err := os.Stat(filepath.Join(l.mountPoint(), "id")); err != nil {
		if err := os.MkdirAll(l.mountPoint(), 0o700); err != nil {
			return fmt.Errorf("create mount point: %w", err)
		}
		if err := syscall.Mount(l.dir, l.mountPoint(), "", syscall.MS_BIND, ""); err != nil {
			return fmt.Errorf("mount %s on %s: %w", l.dir, l.mountPoint(), err)
		}
	}
	gateway := l.address(gatewayAddress)
	var script []string
	add := func(format string, args ...any) { script = append(script, fmt.Sprintf(format, args...)) }
	if _, err := net.InterfaceByName(l.bridge()); err != nil {
		if taken, _ := ip(ctx, "-o address show to "+gateway.String()+"/24"); taken != "" {
			return fmt.Errorf("the network of %s is in use; stop the other sandbox, or choose another --data", gateway)
		}
		// Set a fixed MAC address; otherwise the bridge's address can change when a port is added.
		add("link add %s address 02:00:00:00:00:01 type bridge", l.bridge())
	}
	add("address replace %s/24 dev %s", gateway, l.bridge())
	add("link set %s up", l.bridge())
	if err := runScript(ctx, script); err != nil {
		return err
	}
	for host := 1; host <= hosts; host++ {
		if l.isOff(host) {
			continue
		}
		if err := l.connect(ctx, host); err != nil {
			return err
		}
	}
	return nil
}

// connect creates a host's namespace and its link to the bridge, unless they exist.
func (l *lan) connect(ctx context.Context, host int) error {
	var script []string
	add := func(format string, args ...any) { script = append(script, fmt.Sprintf(format, args...)) }
	namespace := l.namespace(host)
	if _, err := os.Stat(filepath.Join(netnsDir, namespace)); err != nil {
		add("netns add %s", namespace)
	}
	if _, err := net.InterfaceByName(l.port(host)); err != nil {
		// As on a real machine, the MAC address survives a power cut, so the ARP caches of others stay valid.
		add("link add %s type veth peer name eth0 address 02:00:00:00:01:%02x netns %s", l.port(host), host, namespace)
	}
	add("link set %s master %s up", l.port(host), l.bridge())
	add("-n %s link set lo up", namespace)
	add("-n %s link set eth0 up", namespace)
	add("-n %s address replace %s/24 dev eth0", namespace, l.address(hostAddresses+host))
	add("-n %s route replace default via %s", namespace, l.address(gatewayAddress))
	return runScript(ctx, script)
}

// runScript runs ip(8) once for each line.
func runScript(ctx context.Context, script []string) error {
	for _, line := range script {
		if _, err := ip(ctx, line); err != nil {
			return err
		}
	}
	return nil
}

const netnsDir = "/run/netns"

// down stops the processes of all hosts and VMs, and removes what up has created. Disks remain.
func (l *lan) down(ctx context.Context) error {
	paths, err := fspath.Glob(netnsDir, "fh-"+l.id+"*")
	for _, path := range paths {
		err = errors.Join(err, deleteNamespace(ctx, filepath.Base(path), syscall.SIGTERM))
	}
	// The kernel removes the devices of a deleted namespace only later, so a restart could find them.
	devices, listErr := net.Interfaces()
	for _, device := range devices {
		if strings.HasPrefix(device.Name, l.bridge()) {
			_, _ = ip(ctx, "link delete "+device.Name)
		}
	}
	if syscall.Unmount(l.mountPoint(), syscall.MNT_DETACH) == nil {
		err = errors.Join(err, os.Remove(l.mountPoint()))
	}
	return errors.Join(err, listErr)
}

// deleteNamespace ends the processes in a network namespace with signal, or else with SIGKILL, and deletes it.
func deleteNamespace(ctx context.Context, name string, signal syscall.Signal) error {
	const grace = 5 * time.Second
	for start := time.Now(); ; <-time.After(50 * time.Millisecond) {
		pids, err := ip(ctx, "netns pids "+name)
		if err != nil || pids == "" {
			_, deleteErr := ip(ctx, "netns delete "+name)
			return errors.Join(err, deleteErr)
		}
		if time.Since(start) > grace {
			signal = syscall.SIGKILL
		}
		for field := range strings.FieldsSeq(pids) {
			if pid, err := strconv.Atoi(field); err == nil {
				_ = syscall.Kill(pid, signal)
			}
		}
	}
}

// ip runs ip(8) with space-separated arguments and returns its output.
func ip(ctx context.Context, args string) (string, error) {
	out, err := exec.CommandContext(ctx, "ip", strings.Fields(args)...).CombinedOutput()
	text := strings.TrimSpace(string(out))
	if err != nil {
		return "", fmt.Errorf("ip %s: %w: %s", args, err, text)
	}
	return text, nil
}
