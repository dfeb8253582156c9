//go:build integration && soak

//soak:part systemd-host

package metal

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	// nestedTimeout allows for an emulated host. Its CPU supports KVM, without which a guest would
	// need a quarter of an hour to boot.
	nestedTimeout = 6 * time.Minute
	// hostService is the SSH server of a systemdHost, at an address that only the host has.
	hostService = "203.0.113.1:22"
)

// systemdHost is a stock Debian guest, on which tests follow the how-to guides.
type systemdHost struct {
	t     *testing.T
	outer *host
	key   ssh.Signer
	ssh   *ssh.Client
	// timeout limits each script.
	timeout time.Duration
}

func (r *region) newSystemdHost(t *testing.T, memoryMiB int, diskMiB int64) *systemdHost {
	s := &systemdHost{t: t, outer: r.newHost(), timeout: nestedTimeout}
	_, private, err := ed25519.GenerateKey(nil)
	if err == nil {
		s.key, err = ssh.NewSignerFromKey(private)
	}
	if err != nil {
		t.Fatal(err)
	}
	dir := proctest.Tool(t, "debian-guest")
	debian := newImageServer(t, r.outside, dir)
	spec := s.outer.spec(public(1))
	spec.MemoryMiB, spec.DiskMiB = memoryMiB, diskMiB
	spec.SSHKeys = []string{strings.TrimSpace(string(ssh.MarshalAuthorizedKey(s.key.PublicKey())))}
	spec.Image.Ref, spec.Image.RootFS = "debian@12", debian.source("rootfs.qcow2")
	spec.Image.Kernel, spec.Image.Initrd = debian.source("vmlinuz"), debian.source("initrd")
	spec.Image.Cmdline = "root=LABEL=root quiet"
	s.outer.create("host", spec)
	t.Cleanup(func() {
		if s.ssh == nil {
			return
		}
		if t.Failed() {
			out, _ := s.try("journalctl -n 200 -u metald -u freehold -u 'freehold-*'; tail -n 30 /var/lib/freehold/metald/vms/*/*.log")
			t.Log(out)
		}
		s.ssh.Close()
	})
	s.connect("")
	return s
}

// connect logs in, once the host's boot ID differs from the given one.
func (s *systemdHost) connect(oldBoot string) {
	s.t.Helper()
	s.until("the host accepts a login", func() error {
		address := net.JoinHostPort(public(1), "22")
		// A guest that is still booting drops packets, and TCP would wait longer before each retransmission.
		ctx, cancel := context.WithTimeout(s.t.Context(), time.Second)
		defer cancel()
		conn, err := s.outer.region.outside.dial(ctx, "tcp", address)
		if err != nil {
			return err
		}
		// A reboot can leave the connection hanging.
		defer time.AfterFunc(wait.Timeout, func() { conn.Close() }).Stop()
		c, channels, requests, err := ssh.NewClientConn(conn, address, &ssh.ClientConfig{
			User: "debian", Auth: []ssh.AuthMethod{ssh.PublicKeys(s.key)}, HostKeyCallback: ssh.InsecureIgnoreHostKey(),
		})
		if err != nil {
			return err
		}
		s.ssh = ssh.NewClient(c, channels, requests)
		if _, err = s.try(`[ "$(cat /proc/sys/kernel/random/boot_id)" != "` + oldBoot + `" ]`); err != nil {
			s.ssh.Close()
		}
		return err
	})
}

func (s *systemdHost) reboot() {
	s.t.Helper()
	boot := s.run("cat /proc/sys/kernel/random/boot_id; systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
	s.ssh.Close()
	s.connect(boot)
}

// addLAN gives the host the address 192.168.7.10/24. A guest's own subnet is a /30, and its address is one that its VMs have too.
func (s *systemdHost) addLAN() {
	s.t.Helper()
	s.run(`uplink=$(ip -o route show default | awk '{ print $5; exit }')
		for file in /run/systemd/network/*.network; do
			dir=/etc/systemd/network/$(basename $file).d
			mkdir -p $dir
			printf '[Network]\nAddress=192.168.7.10/24\n' >$dir/lan.conf
		done
		ip address add 192.168.7.10/24 dev $uplink`)
}

// upload copies files into a directory of the host.
func (s *systemdHost) upload(dir string, files ...string) {
	s.t.Helper()
	script, mux := "mkdir -p "+dir+"\n", http.NewServeMux()
	l := s.outer.region.outside.listen(s.t, net.JoinHostPort(outside4, "0"))
	for i, file := range files {
		mux.HandleFunc(fmt.Sprint("/", i), func(w http.ResponseWriter, q *http.Request) { http.ServeFile(w, q, file) })
		script += fmt.Sprintf("curl -fsS -o %s/%s http://%s/%d\n", dir, filepath.Base(file), l.Addr(), i)
	}
	serve(s.t, l, mux)
	s.run(script)
}

// uploadPackages builds a version, and replaces the debs in the working directory with its own.
func (s *systemdHost) uploadPackages(version string) {
	s.t.Helper()
	dir := s.t.TempDir()
	proctest.Run(s.t, exec.Command("make", "-C", "../..", "dist", "PLATFORMS=linux/amd64", "VERSION="+version, "DIST="+dir))
	debs, _ := filepath.Glob(dir + "/*.deb")
	s.run("rm -f ./*.deb; echo 'APT::Get::Assume-Yes true;' >/etc/apt/apt.conf.d/90yes")
	s.upload(".", debs...)
}

// howTo returns the first code block of a guide that contains text, without prompts.
func howTo(t *testing.T, page, text string) string {
	t.Helper()
	content, err := os.ReadFile("../../docs/how-to/" + page + ".md")
	if err != nil {
		t.Fatal(err)
	}
	for _, block := range regexp.MustCompile("(?ms)^```\\w+\n(.*?)^```$").FindAllSubmatch(content, -1) {
		if strings.Contains(string(block[1]), text) {
			return regexp.MustCompile(`(?m)^\$ `).ReplaceAllString(string(block[1]), "")
		}
	}
	t.Fatalf("%s has no code block with %q", page, text)
	return ""
}

// installMetald installs the package, with settings for a small emulated host.
func (s *systemdHost) installMetald() {
	s.t.Helper()
	s.t.Log(s.run(howTo(s.t, "run-a-vm-host", "apt-get install") +
		`printf 'allow-emulation: true\nmemory-reserve-mib: 256\nstorage-reserve-mib: 0\n' >>/etc/freehold/metald.yaml`))
}

// startMetald runs metald without a server.
func (s *systemdHost) startMetald() {
	s.t.Helper()
	s.uploadPackages("v1.0.0")
	s.installMetald()
	pki := filepath.Join(s.outer.base, "pki")
	s.upload("/etc/freehold/pki", pki+"/ca.crt", pki+"/node.crt", pki+"/node.key")
	s.run("cat >>/etc/freehold/metald.yaml <<'EOF'\n" + howTo(s.t, "run-a-vm-host", "tls-cert:") + `EOF
		mkdir /etc/systemd/system/metald.service.d
		printf '[Service]\nUMask=0027\n' >/etc/systemd/system/metald.service.d/umask.conf
		systemctl enable --now nftables
		` + howTo(s.t, "run-a-vm-host", "systemctl enable"))
	s.t.Log(s.run("metald check --config /etc/freehold/metald.yaml"))
}

// try runs a script as root.
func (s *systemdHost) try(script string) (string, error) {
	client := s.ssh
	deadline := time.AfterFunc(s.timeout, func() { client.Close() })
	defer deadline.Stop()
	session, err := client.NewSession()
	if err != nil {
		return "", err
	}
	defer session.Close()
	session.Stdin = strings.NewReader("{\n" + script + "\n} </dev/null")
	out, err := session.CombinedOutput("sudo sh -e")
	if timedOut := !deadline.Stop(); timedOut {
		err = fmt.Errorf("the script did not end within %s", s.timeout)
	}
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", script, err, out)
	}
	return strings.TrimSpace(string(out)), err
}

func (s *systemdHost) run(script string) string {
	s.t.Helper()
	out, err := s.try(script)
	if err != nil {
		s.t.Fatal(err)
	}
	return out
}

func (s *systemdHost) until(what string, check func() error) {
	s.t.Helper()
	wait.Within(s.t, nestedTimeout, what, func() (string, bool) {
		start := time.Now()
		err := check()
		if err != nil {
			// Leave most of the host's only CPU to what it is waiting for. Under emulation the CLI
			// needs 8 seconds to start, as does the config linter, which has a limit of 15.
			<-time.After(min(3*time.Since(start), 30*time.Second))
		}
		return fmt.Sprint(err), err == nil
	})
	s.t.Log(time.Now().Format(time.TimeOnly), what)
}

// atlas returns a client that connects through SSH. The host uses the outer host's certificates.
func (s *systemdHost) atlas() *metalclient.Client {
	transport := s.outer.client("atlas").Transport.(*http.Transport).Clone()
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		return s.ssh.DialContext(ctx, network, address)
	}
	transport.DisableKeepAlives = true
	return metalclient.New("https://127.0.0.1:9000", &http.Client{Timeout: wait.Timeout, Transport: transport})
}

// page fetches a page from the guest in slot 1.
func (s *systemdHost) page(path string) (string, error) {
	return s.try("ip netns exec fh-1 curl -sS --fail-with-body -m 30 'http://198.18.0.2" + path + "'")
}

// waitGuest waits until the VM is ready and has an uplink, and returns the guest's boot ID.
func (s *systemdHost) waitGuest() (boot string) {
	s.t.Helper()
	s.until("the guest is ready and has an uplink", func() error {
		v, err := s.atlas().GetVM(s.t.Context(), "web")
		if err != nil {
			return err
		}
		if v.Observed.State != metalv1.StateRunning || v.Observed.Phase != metalv1.PhaseReady {
			return fmt.Errorf("observed %s", toJSON(v.Observed))
		}
		if _, err := s.page("/try?url=" + url.QueryEscape("http://"+outside4)); err != nil {
			return err
		}
		boot, err = s.page("/boot-id")
		return err
	})
	return boot
}

func (s *systemdHost) mustIsolateGuest(when string) {
	s.t.Helper()
	if out, err := s.page("/dial?proto=tcp&timeout=10s&addr=" + hostService); err == nil || !strings.Contains(out, "dial tcp") {
		s.t.Errorf("%s, the guest's connection to the host did not fail: %s, %v", when, out, err)
	}
}

func (s *systemdHost) failures() string {
	s.t.Helper()
	return s.run(`journalctl -o cat -u metald | grep '"to":"failed"' || true`)
}

func TestHostUnderSystemd(t *testing.T) {
	s := newRegion(t).newSystemdHost(t, 1536, 4096)
	s.startMetald()
	spec := s.outer.spec("")
	spec.CPUMillicores, spec.Image.Cmdline = 900, "quiet"
	s.until("the VM is accepted", func() error {
		_, err := s.atlas().CreateVM(t.Context(), "web", spec)
		return err
	})
	boot := s.waitGuest()

	t.Log("limits")
	limits := s.run(`cd /sys/fs/cgroup/freehold.slice/freehold-1-*.service
		grep -qx "$(pgrep qemu-system)" cgroup.procs
		cat cpu.max cpu.weight memory.max`)
	memoryMiB := 128 + 640
	if strings.Contains(s.run("pgrep -a qemu-system"), "-accel tcg") {
		memoryMiB += 32
	}
	if want := fmt.Sprint("90000 100000\n90\n", memoryMiB<<20); limits != want {
		t.Errorf("cpu.max, cpu.weight and memory.max = %q, want %q", limits, want)
	}

	t.Log("firewall reload")
	s.run(`ip address add 203.0.113.1/32 dev lo; bash -c ': </dev/tcp/203.0.113.1/22'; systemctl restart nftables`)
	// The periodic check would take minutes.
	wait.NoError(t, "the table is restored", func() error {
		_, err := s.try("nft list table inet freehold")
		return err
	})
	s.mustIsolateGuest("after a firewall reload")
	s.waitGuest()

	t.Log("firewall reload while metald is stopped")
	s.run("systemctl stop metald; systemctl restart systemd-networkd nftables")
	s.mustIsolateGuest("without metald and its table")
	s.run("systemctl start metald")
	s.waitGuest()

	t.Log("metald restart")
	s.run("systemctl restart metald")
	if now := s.waitGuest(); now != boot {
		t.Errorf("the guest rebooted with metald: boot ID %s, was %s", now, boot)
	}

	t.Log("restart of the VM's unit")
	if out, err := s.try("systemctl restart 'freehold-1-*'"); err == nil || !strings.Contains(out, "refused") {
		t.Errorf("systemd did not refuse: %s, %v", out, err)
	}

	t.Log("host reboot")
	s.reboot()
	if now := s.waitGuest(); now == boot {
		t.Errorf("the guest still has the boot ID %s", boot)
	}
	if log := s.run("cat /var/lib/freehold/metald/vms/web/serial.log"); strings.Count(log, "reboot: Power down") != 1 {
		t.Errorf("the guest did not power off once:\n%s", proctest.Tail(log, 3000))
	}
	if failures := s.failures(); failures != "" {
		t.Errorf("the VM failed:\n%s", failures)
	}

	t.Log("QEMU crash")
	s.run("systemctl kill --signal=KILL 'freehold-1-*'")
	s.until("the crash is reported", func() error {
		if s.failures() == "" {
			return errors.New("no failure is logged")
		}
		return nil
	})

	t.Log("deletion")
	s.outer.must(s.atlas().DeleteVM(t.Context(), "web"))
	s.until("nothing is left", func() error {
		left := s.run(`systemctl list-units --all --no-legend 'freehold-*'; ip netns; ls /var/lib/freehold/metald/vms
			{ nft list tables; ip rule; ip -6 rule; } | grep 'freehold\|blackhole' || true`)
		if left != "" {
			return fmt.Errorf("left: %s", left)
		}
		return nil
	})
}
