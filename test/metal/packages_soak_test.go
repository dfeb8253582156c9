//go:build integration && soak

//soak:part systemd-packages

package metal

import (
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// TestPackagesUnderSystemd installs all packages on one machine as the how-to guides describe, uses
// them, upgrades them, reboots, restores a backup and removes them.
func TestPackagesUnderSystemd(t *testing.T) {
	s := newRegion(t).newSystemdHost(t, 1536, 4096)
	eventually := func(what, script string) (out string) {
		t.Helper()
		s.until(what, func() (err error) {
			out, err = s.try(script)
			return err
		})
		return out
	}
	find := func(pattern, text string) string {
		t.Helper()
		match := regexp.MustCompile(pattern).FindStringSubmatch(text)
		if match == nil {
			t.Fatalf("%s does not match: %s", pattern, text)
		}
		return match[1]
	}
	const (
		streamPID = "pgrep -u freehold-agent -xf 'sleep 86400'"
		limited   = "grep -x 67108864 /sys/fs/cgroup$(sed -n 's/^0:://p' /proc/$(" + streamPID + ")/cgroup)/memory.max"
	)
	healthy := func(version string) {
		t.Helper()
		eventually("everything is healthy at "+version, `freehold status | grep -F `+version+`
			freehold status
			freehold get node edge-7 -o json | grep -F `+version+`
			for name in metald freehold-agent; do /proc/$(systemctl show --value -p MainPID $name)/exe --version | grep -F `+version+`; done
			freehold wait host/h1 stream/edge-7/sleeper --timeout 0
			`+limited)
	}

	t.Log("server")
	s.uploadPackages("v1.0.0")
	s.run(howTo(t, "install", "apt-get install"))
	password := find(`password=(\S+)`, eventually("the server is ready", howTo(t, "install", "journalctl")))
	s.run("echo '" + password + "' | freehold login https://127.0.0.1:8080 --username admin --password-stdin")

	t.Log("agent")
	enroll := find(`freehold-agent (enroll .*)`, s.run("freehold create node edge-7"))
	s.run(regexp.MustCompile(`enroll --server .*`).ReplaceAllLiteralString(howTo(t, "enroll-a-node", "apt-get install"), enroll))
	s.run(`echo '{command: /bin/sh, args: [-ec, "touch /tmp/x; exec sleep 86400"], limits: {memory: 64Mi}}' >sleeper.yaml
		freehold run stream sleeper --node edge-7 -f sleeper.yaml --engine process --wait
		echo '{input: {generate: {mapping: root = 1, interval: 1m}}, output: {drop: {}}}' >pipeline.yaml
		freehold run stream pipeline --node edge-7 -f pipeline.yaml --wait`)

	t.Log("metald")
	s.installMetald()
	s.run(find(`(metald join .*)`, s.run("freehold create host-token")) + " --name h1\n" + howTo(t, "run-a-vm-host", "systemctl enable"))
	healthy("v1.0.0")

	t.Log("an OpenTofu run outlives the server")
	s.upload("/usr/local/bin", proctest.Binary(t, "talosim"))
	s.run(`chmod 755 /usr/local/bin/talosim
		systemd-run --quiet talosim --timing fast --addresses 127.1.0.1
		freehold create machine --address 127.1.0.1
		freehold create tenant prod --control-planes 1`)
	supervisor := eventually("OpenTofu runs", "pgrep -u freehold -f '[f]reehold tofu-run'")
	s.run("systemctl kill --kill-who=main --signal=KILL freehold")
	eventually("the server restarts", `[ "$(systemctl show --value -p NRestarts freehold)" = 1 ]`)
	s.run("kill -0 " + supervisor)
	eventually("the tenant is ready", "freehold wait tenant/prod --timeout 1m")

	t.Log("upgrade")
	s.run(howTo(t, "install", "freehold backup") + "echo '# edited' >>/etc/freehold/server.yaml")
	before := s.run(streamPID)
	s.uploadPackages("v1.0.1")
	s.run(howTo(t, "install", "apt-get install") + "grep edited /etc/freehold/server.yaml")
	s.run("apt-get install ./freehold-agent_*.deb ./metald_*.deb")
	healthy("v1.0.1")
	if after := s.run(streamPID); after != before {
		t.Errorf("the upgrade restarted the stream: PID %s, was %s", after, before)
	}
	s.run("touch /proc/" + before + "/root/tmp/y")

	t.Log("reboot")
	s.reboot()
	healthy("v1.0.1")
	if log := s.run("journalctl -b -1 -n 20 -u freehold-agent"); !strings.Contains(log, "streams stopped: 2") {
		t.Errorf("the shutdown did not drain the streams:\n%s", log)
	}

	t.Log("restore")
	s.run("freehold create node forgotten\n" + howTo(t, "install", "freehold restore"))
	healthy("v1.0.1")
	s.run("! freehold get node forgotten")

	t.Log("removal")
	s.run(howTo(t, "install", "apt-get remove") + "test -s /var/lib/freehold/server/freehold.db")
	if left := s.run("pgrep -au freehold,freehold-agent || true; pgrep -ax metald || true; find /etc/systemd/system -xtype l"); strings.TrimSpace(left) != "" {
		t.Errorf("left after the removal:\n%s", left)
	}
}
