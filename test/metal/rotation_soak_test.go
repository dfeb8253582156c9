//go:build integration && soak

//soak:part host-faults

package metal

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestHostsFollowEveryRotation replaces all keys of an HTTPS server, while one host runs and another is down.
func TestHostsFollowEveryRotation(t *testing.T) {
	r := newRegion(t)
	outside, home, data := r.outside.newOwner(t), t.TempDir(), t.TempDir()
	const address = outside4 + ":8080"
	freehold := func(args ...string) string {
		t.Helper()
		cmd := proctest.Command(t, "freehold", args...)
		cmd.Env = append(cmd.Env, "XDG_CONFIG_HOME="+home)
		cmd.Stdin = strings.NewReader(proctest.AdminPassword)
		p := outside.Start(t, cmd)
		if err := p.Wait(); err != nil {
			t.Fatalf("freehold %v: %v\n%s", args, err, p.Output())
		}
		t.Logf("freehold %v\n%s", args, p.Output())
		return p.Output()
	}
	boot := func(data string) *proctest.Process {
		p := outside.Start(t, proctest.ServerCommand(t, data, "--listen", address))
		p.ReadyLine()
		return p
	}
	server := boot(data)
	login := []string{"login", "https://" + address, "-u", "admin", "--password-stdin"}
	freehold(append(login, "--fingerprint", server.ReadyField("fingerprint"))...)

	var meshSockets []string
	// join returns a function that starts the host's metald.
	join := func(name string) func() *proctest.Process {
		namespace, _ := r.newHostNamespace()
		base, err := os.MkdirTemp("", "join")
		if err == nil {
			err = os.Chmod(base, 0o711)
		}
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = os.RemoveAll(base) })
		prefix := letters(5)
		meshSockets = append(meshSockets, "/var/run/wireguard/fhm"+prefix+".sock")
		settings := []string{"--base-dir", base, "--allow-emulation", "--name-prefix", prefix}
		_, command, _ := strings.Cut(freehold("create", "host-token"), "metald ")
		command, _, _ = strings.Cut(command, "\n")
		if out, err := namespace.metald(t, append(strings.Fields(command+" --name "+name), settings...)...); err != nil {
			t.Fatalf("join %s: %v\n%s", name, err, out)
		}
		owner := namespace.newOwner(t)
		return func() *proctest.Process {
			return owner.Start(t, proctest.Command(t, "metald", append([]string{"serve"}, settings...)...))
		}
	}
	startOnline, startAway := join("online"), join("away")
	online, away := startOnline(), startAway()
	freehold("wait", "host/online", "host/away", "--for=ready")
	leaked := filepath.Join(t.TempDir(), "backup")
	freehold("backup", leaked, "--data", data)
	away.Kill()

	freehold("rotate", "region-ca") // it waits for the host that is down, so the root key has both CAs to reseal
	server.Kill()
	freehold("rotate", "root-key", "--data", data)
	freehold("rotate", "tls-key", "--data", data)
	server = boot(data)
	freehold(login...)
	freehold("rotate", "region-ca", "--skip-offline", "--wait")
	away = startAway()
	freehold("wait", "host/online", "host/away", "--for=ready")
	wait.Until(t, "no host is behind", func() (string, bool) {
		status := freehold("rotate", "region-ca", "--status")
		return status, !strings.Contains(status, "behind")
	})

	t.Log("both hosts refuse a server with the leaked keys")
	if err := server.Stop(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	online.Kill()
	away.Kill()
	impostor := filepath.Join(t.TempDir(), "impostor")
	freehold("restore", leaked, "--data", impostor)
	server = boot(impostor)
	online, away = startOnline(), startAway()
	for _, metald := range []*proctest.Process{online, away} {
		wait.Until(t, "the host refuses the server", func() (string, bool) {
			log := metald.Output()
			return proctest.Tail(log, 2000), strings.Contains(log, "the server's key has the fingerprint")
		})
	}

	// Only the loss of its peers stops a host's WireGuard process, which outlives metald.
	server.Kill()
	boot(data)
	freehold("wait", "host/online", "host/away", "--for=ready")
	freehold("delete", "host", "online", "away")
	wait.Until(t, "the WireGuard processes exit", func() ([]string, bool) {
		meshSockets = slices.DeleteFunc(meshSockets, func(path string) bool {
			_, err := os.Stat(path)
			return err != nil
		})
		return meshSockets, len(meshSockets) == 0
	})
	online.Terminate()
	away.Terminate()
}
