//go:build integration && soak

//soak:part failover

package atlas

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/server"
	devsandbox "freehold.dev/freehold/internal/server/sandbox"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

var (
	threeHosts   = []string{"h1", "h2", "h3"}
	siteIDPrefix = strings.Map(func(r rune) rune { return 'a' + r%26 }, rand.Text()[:4])
	startedSites atomic.Int32
)

// site is a sandbox whose server, three hosts and Ceph cluster can fail independently. The test's process runs the last
// two, and Ceph has an address of its own. The VM a has spec.failover, and its boot disk and the volume "data" in Ceph.
type site struct {
	sandbox
	cluster *cluster.Cluster
	// The addresses at which the hosts see the server and Ceph.
	serverAddress, cephAddress string
}

// startSite requires metald on PATH. vmFlags are those of "freehold create vm a".
func startSite(t *testing.T, osds int, vmFlags string) site {
	s := site{sandbox: newSandbox(t, t.TempDir())}
	listen := "127.0.0.1:" + services.Port(t)
	s.flags = []string{"--listen", listen, "--log-level", "info"}
	s.startServer()
	s.runHosts(listen)
	s.serverAddress = s.lanAddress(1)
	s.cephAddress = s.lanAddress(2)
	s.ip("address add %s/24 dev fhdev%s", s.cephAddress, s.id())
	s.cluster = s.startPool(cluster.Options{Address: netip.MustParseAddr(s.cephAddress), OSDs: osds})
	s.createVM(vmFlags)
	return s
}

// startPool starts a cluster, and adds it as the storage pool "ceph".
func (s site) startPool(options cluster.Options) *cluster.Cluster {
	options.Dir = filepath.Join(s.dir, "data/ceph")
	options.Persistent = true
	c, err := cluster.Start(s.Context(), options)
	s.must(err)
	s.Cleanup(func() { c.Kill() })

	access := c.Client()
	pool := &atlasv1.StoragePool{}
	pool.Metadata.Name = "ceph"
	pool.Spec.Driver = atlasv1.DriverCeph
	pool.Spec.Ceph = &atlasv1.CephPool{Monitors: access.Monitors, Pool: access.Pool, User: access.User, Key: access.Key}
	_, err = client.StoragePools(s.client).Create(s.Context(), pool)
	s.must(err)
	s.waitRecovered("host/h1 host/h2 host/h3 storage-pool/ceph")
	return c
}

func (s site) createVM(flags string) {
	s.freehold("create vm a %s --storage-pool ceph --failover --wait", flags)
	s.freehold("create volume data --size 16Mi --storage-pool ceph --vm a --wait")
	s.guestVolume(http.MethodPut, "a", "data")
}

func (s site) startServer() { s.startHosts(0) }

// runHosts runs the hosts until the test ends, for the server that listens on the given address.
func (s site) runHosts(listen string) {
	config := devsandbox.Config{
		Server: server.Config{Data: server.DataDir(filepath.Join(s.dir, "data"))}, Hosts: len(threeHosts),
		Guest: proctest.Tool(s, "guest"), TalosimGuest: proctest.Tool(s, "talosim-guest"),
	}
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: listen})
	proxy.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	// A random ID could select the subnet of another site. These differ in one byte, so their subnets differ too.
	id := fmt.Sprintf("%s%c", siteIDPrefix, 'a'+startedSites.Add(1)%26)
	s.must(os.MkdirAll(filepath.Join(s.dir, "data/hosts"), 0o700))
	s.must(os.WriteFile(filepath.Join(s.dir, "data/hosts/id"), []byte(id), 0o600))
	ready, stopped := make(chan error, 2), make(chan struct{})
	api := s.client
	go func() {
		defer close(stopped)
		ready <- devsandbox.RunHosts(s.Context(), config, api, proxy, func(context.Context) error {
			ready <- nil
			return nil
		})
	}()
	s.Cleanup(func() { <-stopped })
	s.must(wait.Receive(s, "the hosts are ready", ready))
}

// run is like [sandbox.run].
func (s site) run(name string, f func(site)) {
	s.sandbox.run(name, func(sub sandbox) {
		s.sandbox = sub
		f(s)
	})
}

func (s site) lanAddress(last int) string {
	fields := strings.Fields(s.ip("-4 -brief address show dev fhdev%s", s.id()))
	address := netip.MustParsePrefix(fields[2]).Addr().As4()
	address[3] = byte(last)
	return netip.AddrFrom4(address).String()
}

// pids returns the processes of a host and of its VMs.
func (s site) pids(host string) (pids []int) {
	s.Helper()
	namespaces, err := filepath.Glob("/run/netns/fh-" + s.prefix(host) + "*")
	s.must(err)
	for _, path := range namespaces {
		for field := range strings.FieldsSeq(s.ip("netns pids %s", filepath.Base(path))) {
			pid, err := strconv.Atoi(field)
			s.must(err)
			pids = append(pids, pid)
		}
	}
	return pids
}

// signalHost sends a signal to all processes of a host, including those that start meanwhile.
func (s site) signalHost(host string, signal syscall.Signal) (signaled []int) {
	s.Helper()
	for before := -1; before < len(signaled); {
		before = len(signaled)
		for _, pid := range s.pids(host) {
			if !slices.Contains(signaled, pid) {
				_ = syscall.Kill(pid, signal)
				signaled = append(signaled, pid)
			}
		}
	}
	return signaled
}

// freezeHost suspends all processes of a host. Its kernel keeps running.
func (s site) freezeHost(host string) (thaw func()) {
	s.Helper()
	frozen := s.signalHost(host, syscall.SIGSTOP)
	return s.once(func() {
		for _, pid := range frozen {
			_ = syscall.Kill(pid, syscall.SIGCONT)
		}
	})
}

// once returns a function that calls undo the first time. If the test has not called it, its cleanup does.
func (s site) once(undo func()) func() {
	undo = sync.OnceFunc(undo)
	s.Cleanup(undo)
	return undo
}

// holdMetald keeps the sandbox from starting a host's metald.
func (s site) holdMetald(host string) (release func()) {
	s.Helper()
	file := filepath.Join(s.dir, "data/hosts", host+devsandbox.OffSuffix)
	s.must(os.WriteFile(file, nil, 0o600))
	return func() { s.must(os.Remove(file)) }
}

// stopMetald kills a host's metald and keeps it down. Guests and storage daemons keep running.
func (s site) stopMetald(host string) (start func()) {
	s.Helper()
	start = s.holdMetald(host)
	for _, pid := range s.pids(host) {
		if command, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)); bytes.Contains(command, []byte("\x00serve\x00")) {
			s.must(syscall.Kill(pid, syscall.SIGKILL))
		}
	}
	s.awaitMetaldExit(host)
	return start
}

// killUserspace kills all processes of a host and keeps them down. Its kernel stays on the LAN.
func (s site) killUserspace(host string) (start func()) {
	s.Helper()
	start = s.holdMetald(host)
	s.signalHost(host, syscall.SIGSTOP) // so that none can react to the death of another
	s.signalHost(host, syscall.SIGKILL)
	return start
}

// partition silently drops the packets between a host's own processes and an address. Its guests stay reachable. The
// rules are outside the host, where metald cannot see them.
func (s site) partition(host, peer string) (heal func()) {
	s.Helper()
	table := "cut-" + host + "-" + peer
	address := s.host(host).Registration.Address
	s.nft("table inet %[1]s { chain in { type filter hook input priority 0; ip saddr %[2]s ip daddr %[3]s drop; }; "+
		"chain out { type filter hook postrouting priority 0; ip saddr %[3]s ip daddr %[2]s drop; }; }", table, address, peer)
	return s.once(func() { s.nft("delete table inet %s", table) })
}

func (s site) nft(format string, args ...any) {
	s.Helper()
	proctest.Run(s, exec.Command("nft", fmt.Sprintf(format, args...)))
}

// requireFor checks a condition continuously, and fails the test as soon as it returns an error.
func (s site) requireFor(d time.Duration, what string, check func() error) {
	s.Helper()
	start := time.Now()
	wait.Within(s, d+wait.Timeout, what, func() (time.Duration, bool) {
		elapsed := time.Since(start)
		if err := check(); err != nil {
			s.Fatalf("want that %s, but after %s: %v", what, elapsed.Round(time.Second), err)
		}
		return elapsed, elapsed >= d
	})
}

// arpOwners broadcasts an ARP request, and returns the hosts that answer.
func (s site) arpOwners(address netip.Addr) (owners []string) {
	s.Helper()
	bridge, err := net.InterfaceByName("fhdev" + s.id())
	s.must(err)
	protocol := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_ARP))
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	s.must(err)
	link := &unix.SockaddrLinklayer{Protocol: protocol, Ifindex: bridge.Index, Halen: 6, Addr: [8]byte{255, 255, 255, 255, 255, 255}}
	s.must(unix.Bind(fd, link))
	socket := os.NewFile(uintptr(fd), "arp")
	defer socket.Close()
	const ethernetIPv4Request = "\x00\x01\x08\x00\x06\x04\x00\x01"
	sender := netip.MustParseAddr(s.serverAddress)
	s.must(unix.Sendto(fd, slices.Concat([]byte(ethernetIPv4Request), bridge.HardwareAddr, sender.AsSlice(), make([]byte, 6), address.AsSlice()), 0, link))
	// Linux delays the answer of a proxy by up to 0.8 seconds.
	s.must(socket.SetReadDeadline(time.Now().Add(2 * time.Second)))
	for packet := make([]byte, 28); ; {
		if _, err := socket.Read(packet); err != nil {
			slices.Sort(owners)
			return slices.Compact(owners)
		}
		if isReply := packet[7] == 2; isReply && bytes.Equal(packet[14:18], address.AsSlice()) {
			owners = append(owners, fmt.Sprint("h", packet[13])) // a host's MAC address ends with its number
		}
	}
}

// requireOneOwner requires that only the host of the VM a answers for its public address.
func (s site) requireOneOwner() {
	s.Helper()
	vm := s.vm("a")
	if owners := s.arpOwners(vm.PublicIPv4); !slices.Equal(owners, []string{vm.Host}) {
		s.Errorf("%v answer for %s, want only %s", owners, vm.PublicIPv4, vm.Host)
	}
}

// diskDigest returns a digest of all that Ceph has of the VM a: its boot disk, its volume and its record.
func (s site) diskDigest() string {
	s.Helper()
	digest := sha256.New()
	add := func(program, format string, args ...any) {
		cmd := s.cephCommand(program, format, args...)
		cmd.Stdout = digest
		s.must(cmd.Run())
	}
	boot := metalv1.VMNamespace(s.vm("a").ID)
	for _, namespace := range []string{boot, metalv1.VolumeNamespace(s.volume("data").ID)} {
		for image := range strings.FieldsSeq(s.ceph("rbd", "ls %s/%s", cluster.Pool, namespace)) {
			add("rbd", "export-diff --no-progress %s/%s/%s -", cluster.Pool, namespace, image)
		}
	}
	add("rados", "--pool %s --namespace %s listomapvals %s", cluster.Pool, boot, metalv1.RecordObject)
	return fmt.Sprintf("%x", digest.Sum(nil))
}
