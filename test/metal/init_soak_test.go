//go:build integration && soak

//soak:part systemd-init

package metal

import (
	"regexp"
	"strings"
	"testing"
)

// TestFourCommandsUnderSystemd takes stock Debian from the packages to a shell in a VM, as an ordinary user.
func TestFourCommandsUnderSystemd(t *testing.T) {
	s := newRegion(t).newSystemdHost(t, 3072, 16384)
	user := func(command string) string {
		t.Helper()
		out := s.run("runuser -l debian -c '" + command + "'")
		t.Logf("$ %s\n%s", command, out)
		return out
	}
	s.uploadPackages("v1.0.0")
	s.addLAN()

	user("sudo apt install ./*.deb")
	// script provides a terminal, on which the user accepts the suggested addresses.
	user(`echo | script -qec "sudo freehold init --address 192.168.7.10 --image-mirror ` + newMirror(t, s.outer.region) + `" /dev/null`)
	user("freehold create vm web --image debian-13 --wait")
	if out := user(`echo "hostname; exit 7" | freehold ssh web || echo $?`); !strings.HasSuffix(out, "web\n7") {
		t.Errorf("ssh printed %q, want the host name and the exit status", out)
	}

	const processes = "systemctl show --value -p MainPID freehold metald; pgrep qemu-system"
	before := s.run(processes)
	user("sudo freehold init")
	if after := s.run(processes); after != before {
		t.Errorf("the second init changed the PIDs from %q to %q", before, after)
	}
	s.reboot()
	s.until("the VM serves at its address after a reboot", func() error {
		_, err := s.try("curl -fsS -m 30 --interface 192.168.7.10 http://192.168.7.200/hostname | grep web")
		return err
	})
	user("freehold ssh web true")
}

const unattendedInit = "freehold init --allow-emulation --address-range 192.0.2.200-192.0.2.249"

func TestInitContinuesAfterKill(t *testing.T) {
	for _, when := range []string{
		"grep -q ^FREEHOLD_ADMIN /etc/freehold/server.env",
		"test -e /var/lib/freehold/server/freehold.db",
		"grep -q 'logged in' /run/init.out",
		"test -e /var/lib/freehold/metald/region/node.key",
		"test -e /run/metald.pid",
	} {
		t.Run("", func(t *testing.T) {
			m := newPackagedMachine(t, newRegion(t))
			m.run(unattendedInit + " &>/run/init.out &\nuntil " + when + "; do :; done; kill -9 $!; wait")
			password := m.run("sed -n s/^FREEHOLD_ADMIN_PASSWORD=//p /etc/freehold/server.env")
			out := m.run(unattendedInit + "\nalice freehold wait host/box address-pool/lan --timeout 0")
			if !strings.Contains(out, password) {
				t.Errorf("the repeat did not show the password:\n%s", out)
			}
			m.run("! grep ^FREEHOLD_ADMIN /etc/freehold/server.env")
		})
	}
}

func TestInitFollowsChanges(t *testing.T) {
	r := newRegion(t)
	m := newPackagedMachine(t, r)
	t.Log("another program has the port, and the LAN has the mesh's range")
	m.run(`ip route add 10.64.3.0/24 dev eth0
		python3 -m http.server 8080 &>/dev/null &
		until ss -ltn | grep -q :8080; do sleep 0.1; done`)
	m.fails(unattendedInit, "--port is required")
	out := m.run("echo 'correct horse' | " + unattendedInit + " --port 8443 --password-stdin")
	m.run("grep 'mesh-prefix.*10.160' /etc/freehold/server.yaml; ! grep -r horse /etc/freehold")
	m.fails("freehold init --port 8444", "expect it on port 8443")

	t.Log("the printed command adds a host")
	other := newPackagedMachine(t, r)
	join := strings.ReplaceAll(regexp.MustCompile("sudo metald join.*").FindString(out), "sudo ", "")
	other.run("hostname other; printf 'allow-emulation: true\\nlisten: :9100\\n' >>/etc/freehold/metald.yaml\n" + join)
	m.run("alice freehold wait host/other")
	other.fails(unattendedInit, "another or an earlier server")

	t.Log("the session has ended")
	m.run("alice freehold logout")
	m.fails("freehold init", "--password-stdin")
	m.fails("echo wrong | freehold init --password-stdin", "reset-password")

	t.Log("the machine has a new address")
	m.run("echo 'correct horse' | freehold init --password-stdin --image-mirror " + newMirror(t, r))
	m.run("alice freehold create vm web --image debian-13 --host-selector freehold.dev/host=box --wait")
	const bootID = "alice freehold ssh web cat /proc/sys/kernel/random/boot_id 2>/dev/null"
	before := m.run(bootID)
	m.run("ip -4 address flush eth0; ip address add 192.0.2.50/24 dev eth0; ip route add default via " + outside4)
	t.Log(m.run("echo 'correct horse' | freehold init --password-stdin"))
	if after := m.run(bootID); after != before {
		t.Errorf("the VM's boot ID changed from %s to %s", before, after)
	}
	m.run("alice freehold delete vm web")

	t.Log("the server hangs")
	m.fails("kill -STOP $(cat /run/freehold.pid); timeout 60 freehold init --timeout 10s", "not ready after 10s")
	m.run("kill -CONT $(cat /run/freehold.pid)")

	t.Log("the server cannot start")
	m.fails("systemctl stop freehold; echo 'lisen: x' >>/etc/freehold/server.yaml; freehold init", `unknown setting "lisen"`)
}
