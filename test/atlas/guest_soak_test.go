//go:build integration && soak

//soak:part region

package atlas

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestRegionDemo(t *testing.T) {
	out, err := proctest.Command(t, "freehold", "demo", "--region").CombinedOutput()
	if err != nil || !strings.Contains(string(out), "while the cluster stayed up") {
		t.Fatalf("freehold demo --region: %v\n%s", err, out)
	}
}

// bootTimeout allows for an emulated guest with systemd and cloud-init.
const bootTimeout = 15 * time.Minute

// The stream logs a file that the VM's own user data writes, and the guest's boot ID.
const (
	greetingUserData = "#cloud-config\nruncmd: ['printf grüße >/etc/greeting']\n"
	greetingRollout  = `
kind: Rollout
metadata: {name: greet}
spec:
  selector: tier=edge
  soakSeconds: 1
  config:
    input: {generate: {interval: 2s, mapping: 'root = file(path: "/etc/greeting", no_cache: true).catch("")'}}
    pipeline: {processors: [{log: {message: '${! hostname() } ${! content() } ${! file("/proc/sys/kernel/random/boot_id") }'}}]}
    output: {drop: {}}
`
)

// identityStream logs its user and privileges.
const identityStream = `
command: sh
args: [-c, 'echo uid=$(id -u) user=$(id -un) $(grep -E "^(CapBnd|NoNewPrivs):" /proc/self/status); exec sleep infinity']
`

var unprivileged = regexp.MustCompile(`uid=[1-9]\d* user=freehold-agent CapBnd: 0+ NoNewPrivs: 1`)

// file writes a file in the sandbox's directory, and returns its path.
func (s sandbox) file(name, content string) string {
	path := filepath.Join(s.dir, name)
	s.must(os.WriteFile(path, []byte(content), 0o600))
	return path
}

func (s sandbox) createDebianImage() {
	s.freehold("create image debian --file %[1]s/rootfs.qcow2 --kernel %[1]s/vmlinuz --initrd %[1]s/initrd --wait", proctest.Tool(s, "debian-guest"))
}

// TestStreamNode follows a stock Debian guest from its creation to a running stream, through a
// reboot and a clone.
func TestStreamNode(t *testing.T) {
	s := startSandbox(t)
	s.createDebianImage()
	s.freehold("apply -f %s", s.file("rollout.yaml", greetingRollout))
	const node = "--stream-node --labels tier=edge --memory 768Mi --disk 2Gi"

	var boot string
	s.run("a rollout reaches a new VM", func(s sandbox) {
		s.freehold("create vm edge --image debian %s --user-data %s", node, s.file("user-data", greetingUserData))
		s.freehold("wait vm edge --for=condition=Enrolled --timeout %s", bootTimeout)
		boot = s.awaitGreeting("edge", "")
	})
	s.run("streams do not run as root", func(s sandbox) {
		s.freehold("run stream edge/identity -f %s", s.file("identity.yaml", identityStream))
		log := wait.Within(s, bootTimeout, "the stream logs its user", func() (string, bool) {
			out, _ := s.command("freehold", "logs", "stream", "edge/identity").CombinedOutput()
			return string(out), strings.Contains(string(out), "uid=")
		})
		if !unprivileged.MatchString(log) {
			s.Errorf("the stream's log does not match %q:\n%s", unprivileged, log)
		}
	})
	s.run("the stream returns after a reboot", func(s sandbox) {
		s.freehold("restart vm edge --wait")
		boot = s.awaitGreeting("edge", boot)
	})
	s.run("a clone is another node", func(s sandbox) {
		s.freehold("create vm-snapshot first --vm edge --wait")
		s.freehold("create vm copy --snapshot first %s", node)
		s.awaitGreeting("copy", boot)
		s.freehold("wait node/edge node/copy stream/edge/greet stream/copy/greet")
	})
	s.run("deleting a VM deletes its node", func(s sandbox) {
		s.freehold("delete vm edge")
		s.freehold("wait node/edge --for=delete")
		s.converged("copy")
	})
}

// awaitGreeting waits until a node's stream logs the greeting in a boot other than previous, and
// returns the ID of that boot.
func (s sandbox) awaitGreeting(node, previous string) (boot string) {
	s.Helper()
	tick := time.Tick(5 * time.Second) // leaves the CPUs to the guests
	wait.Within(s, bootTimeout, "the stream on "+node+" logs the greeting", func() (string, bool) {
		<-tick
		out, _ := s.command("freehold", "logs", "stream", node+"/greet", "--tail", "1").CombinedOutput()
		_, rest, _ := strings.Cut(string(out), node+" grüße ")
		boot = rest[:min(len(rest), 8)]
		return string(out), boot != "" && boot != previous
	})
	return boot
}
