//go:build integration

package metal

import (
	"crypto/ed25519"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// transferMiB is the size of each timed transfer.
const transferMiB = 32

// BenchmarkDataPath compares a guest's disk and network throughput with that of the same guest in
// a tuned QEMU on a plain bridge. It reports the medians of alternating runs.
func BenchmarkDataPath(b *testing.B) {
	_, private, err := ed25519.GenerateKey(nil)
	pathtest.Must(b, err)
	key, err := ssh.NewSignerFromKey(private)
	pathtest.Must(b, err)
	r := newRegion(b)
	h := r.newHost("--log-level", "info")
	spec := h.spec(public(1))
	spec.CPUMillicores, spec.MemoryMiB = 2000, 256
	spec.SSHKeys = []string{strings.TrimSpace(string(ssh.MarshalAuthorizedKey(key.PublicKey())))}
	h.create("web", spec)
	h.waitConverged("web")
	ours := connectGuest(b, r.outside, public(1), key)
	tuned := connectGuest(b, h.startTuned(b, "web"), "198.18.0.2", key)

	for _, load := range []struct {
		name string
		run  func(benchGuest)
	}{
		{"write", func(g benchGuest) { g.dd("if=/dev/zero of=/data oflag=direct conv=notrunc,fsync") }},
		{"read", func(g benchGuest) { g.dd("if=/data of=/dev/null iflag=direct") }},
		{"send", benchGuest.send},
		{"receive", benchGuest.receive},
	} {
		took := map[benchGuest][]time.Duration{}
		for range 7 {
			for _, g := range []benchGuest{ours, tuned} {
				start := time.Now()
				load.run(g)
				took[g] = append(took[g], time.Since(start))
			}
		}
		b.ReportMetric(transferMiB/median(took[ours]).Seconds(), "MiB/s-"+load.name)
		b.ReportMetric(median(took[tuned]).Seconds()/median(took[ours]).Seconds(), "x-"+load.name)
	}
	b.ReportMetric(0, "ns/op")
}

// startTuned boots a VM's image and seed without metald, and returns the namespace of its bridge.
func (h *host) startTuned(b *testing.B, id string) *namespace {
	ns := newNamespace(b, "bridge")
	disk := filepath.Join(b.TempDir(), "disk.qcow2")
	setUp := exec.Command("sh", "-ec", `qemu-img create -q -f qcow2 -F qcow2 -b "$0/rootfs.qcow2" "$1" 256M
		ip link add br0 up type bridge
		ip address add 198.18.0.1/24 dev br0
		ip tuntap add tap0 mode tap multi_queue
		ip link set tap0 master br0 up`, proctest.Tool(b, "guest"), disk)
	setUp.Stderr = os.Stderr
	pathtest.Must(b, ns.in(setUp.Run))

	ours := h.argumentsOf(id)
	_, mac, _ := strings.Cut(strings.Join(ours, ","), ",mac=")
	mac, _, _ = strings.Cut(mac, ",")
	netdev := "tap,id=net,ifname=tap0,script=no,downscript=no,queues=2"
	if _, err := os.Stat("/dev/vhost-net"); err == nil && slices.Contains(ours, "kvm") {
		netdev += ",vhost=on"
	}
	cmd := exec.Command(ours[0], "-nodefaults", "-display", "none", "-serial", "null", "-device", "virtio-rng-pci",
		"-object", "iothread,id=io",
		"-drive", "if=none,id=disk,format=qcow2,cache=none,aio=native,file="+disk, "-device", "virtio-blk-pci,drive=disk,iothread=io",
		"-drive", "if=none,id=seed,format=raw,readonly=on,file="+filepath.Join(h.base, "vms", id, "seed.iso"),
		"-device", "virtio-blk-pci,drive=seed,serial=seed",
		"-netdev", netdev, "-device", "virtio-net-pci,netdev=net,mq=on,romfile=,mac="+mac)
	for _, option := range []string{"-machine", "-accel", "-cpu", "-smp", "-m", "-kernel", "-initrd", "-append"} {
		cmd.Args = append(cmd.Args, option, ours[slices.Index(ours, option)+1])
	}
	cmd.Stderr = os.Stderr
	ns.newOwner(b).Start(b, cmd)
	return ns
}

// benchGuest is a test guest, as seen from a peer's namespace.
type benchGuest struct {
	b       *testing.B
	peer    *namespace
	address string
	ssh     *ssh.Client
}

func connectGuest(b *testing.B, peer *namespace, address string, key ssh.Signer) benchGuest {
	g := benchGuest{b: b, peer: peer, address: address}
	wait.NoError(b, address+" accepts a login", func() error {
		conn, err := peer.dial(b.Context(), "tcp", net.JoinHostPort(address, "22"))
		if err != nil {
			return err
		}
		c, channels, requests, err := ssh.NewClientConn(conn, address, &ssh.ClientConfig{
			User: "root", Auth: []ssh.AuthMethod{ssh.PublicKeys(key)}, HostKeyCallback: ssh.InsecureIgnoreHostKey(),
		})
		if err == nil {
			g.ssh = ssh.NewClient(c, channels, requests)
		}
		return err
	})
	b.Cleanup(func() { g.ssh.Close() })
	return g
}

func (g benchGuest) dd(operands string) {
	session, err := g.ssh.NewSession()
	pathtest.Must(g.b, err)
	defer session.Close()
	if out, err := session.CombinedOutput(fmt.Sprintf("dd bs=1M count=%d %s", transferMiB, operands)); err != nil {
		g.b.Fatalf("dd: %v: %s", err, out)
	}
}

func (g benchGuest) send() {
	response, err := g.peer.client().Get(fmt.Sprintf("http://%s/bytes?n=%d", g.address, transferMiB<<20))
	pathtest.Must(g.b, err)
	defer response.Body.Close()
	_, err = io.CopyN(io.Discard, response.Body, transferMiB<<20)
	pathtest.Must(g.b, err)
}

func (g benchGuest) receive() {
	zeros, err := os.Open("/dev/zero")
	pathtest.Must(g.b, err)
	defer zeros.Close()
	response, err := g.peer.client().Post("http://"+g.address+"/bytes", "", io.LimitReader(zeros, transferMiB<<20))
	pathtest.Must(g.b, err)
	defer response.Body.Close()
	var received int
	if _, err := fmt.Fscan(response.Body, &received); err != nil || received != transferMiB<<20 {
		g.b.Fatalf("the guest received %d bytes: %v", received, err)
	}
}
