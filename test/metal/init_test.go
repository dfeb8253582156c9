//go:build integration

package metal

import (
	"crypto/sha512"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// newMirror serves the test guest as Debian 13, in Debian's layout, and returns the URL.
func newMirror(t *testing.T, r *region) string {
	const dir, file = "/debian/trixie/latest/", "debian-13-genericcloud-amd64.qcow2"
	disk, err := os.ReadFile(filepath.Join(proctest.Tool(t, "guest"), "disk.qcow2"))
	if err != nil {
		t.Fatal(err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc(dir+file, func(w http.ResponseWriter, _ *http.Request) { w.Write(disk) })
	mux.HandleFunc(dir+"SHA512SUMS", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintf(w, "%x  %s\n", sha512.Sum512(disk), file) })
	l := r.outside.listen(t, net.JoinHostPort(outside4, "0"))
	serve(t, l, mux)
	return "http://" + l.Addr().String()
}

// packagedMachine has the binaries and files of the packages, and a script in place of systemd.
// TestFourCommandsUnderSystemd uses the real ones.
type packagedMachine struct {
	t *testing.T
	// namespaces is the directory in /proc that has the machine's namespaces.
	namespaces string
}

func newPackagedMachine(t *testing.T, r *region) *packagedMachine {
	network, _ := r.newHostNamespace()
	cmd := exec.Command("nsenter", fmt.Sprintf("--net=/proc/%d/fd/%d", os.Getpid(), network.handle),
		"unshare", "--mount", "--uts", "--pid", "--kill-child", "--mount-proc", "testdata/machine/boot", t.TempDir(), proctest.Tool(t, "tofu"))
	for _, name := range []string{"freehold", "metald", "metald-launch"} {
		cmd.Args = append(cmd.Args, proctest.Binary(t, name))
	}
	p := proctest.Start(t, cmd)
	p.AwaitOutput("booted")
	m := &packagedMachine{t: t, namespaces: fmt.Sprintf("/proc/%d/ns/", p.PID())}
	t.Cleanup(func() {
		logs, _ := m.try("systemctl stop metald; systemctl stop freehold; grep -v request_id /run/*.log | tail -n 40")
		if t.Failed() {
			t.Log(logs)
		}
		p.Kill()
	})
	// The machines share the cgroups and the disk of the real one, which may have less room than a VM reserves.
	m.run(`printf 'name-prefix: ` + letters(6) + `\n' >>/etc/freehold/metald.yaml
		mount -t tmpfs -o size=64g,mode=755 tmpfs /var/lib`)
	return m
}

// try runs a script as root, as if alice had used sudo. Its function "alice" runs a command as her.
func (m *packagedMachine) try(script string) (string, error) {
	cmd := exec.Command("nsenter", "--mount="+m.namespaces+"mnt", "--net="+m.namespaces+"net", "--uts="+m.namespaces+"uts",
		"--pid="+m.namespaces+"pid_for_children", "timeout", "300", "bash", "-ec", `cd ~alice; alice() { runuser -u alice -- "$@"; }`+"\n"+script)
	cmd.Env = []string{"PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "SUDO_USER=alice"}
	out, err := cmd.CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

func (m *packagedMachine) run(script string) string {
	m.t.Helper()
	out, err := m.try(script)
	if err != nil {
		m.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return out
}

func (m *packagedMachine) fails(script, want string) {
	m.t.Helper()
	if out, err := m.try(script); err == nil || !strings.Contains(out, want) {
		m.t.Errorf("%s did not fail with %q: %v\n%s", script, want, err, out)
	}
}

func TestFirstVMTutorial(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	m := newPackagedMachine(t, r)
	page, err := os.ReadFile("../../docs/tutorial/first-vm.md")
	if err != nil {
		t.Fatal(err)
	}
	m.fails("freehold init --allow-emulation", "--address-range is required")
	m.run("test ! -e /var/lib/freehold")
	t.Log(m.run("freehold init --allow-emulation --address-range " + public(1) + " --image-mirror " + newMirror(t, r)))

	for _, match := range regexp.MustCompile(`(?m)^\$ (freehold .*)`).FindAllStringSubmatch(string(page), -1) {
		command := match[1]
		t.Logf("$ %s\n%s", command, m.run("alice "+command))
		if command != "freehold ssh web" {
			continue
		}
		response, err := r.outside.client().Get("http://" + public(1) + "/hostname")
		if err != nil {
			t.Fatalf("the LAN cannot reach the VM: %v", err)
		}
		response.Body.Close()
		if out := m.run("alice freehold ssh web 'hostname; exit 7' || echo $?"); out != "web\n7" {
			t.Errorf("ssh printed %q, want the host name and the exit status", out)
		}
		const state = "cat /run/*.pid /etc/freehold/* .config/freehold/config.yaml; pgrep qemu-system"
		before := m.run(state)
		t.Log(m.run("freehold init"))
		if after := m.run(state); after != before {
			t.Errorf("the second init changed\n%s\nto\n%s", before, after)
		}
	}
	if foreign := m.run("find . ! -user alice"); foreign != "" {
		t.Errorf("alice does not own %s", foreign)
	}
}
