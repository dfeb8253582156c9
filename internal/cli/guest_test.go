package cli

import (
	"net/http"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/identity"
)

func TestSSHFailures(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		r.Host("h1").Handle("GET /v1/vms/{id}/console", func(w http.ResponseWriter, _ *http.Request) {
			atlastest.WriteError(w, metalv1.CodeUnavailable, "still booting")
		})
		s.ok("create", "vm", "web", "--image", "debian")
		s.background("ssh", "vm/web", "--timeout", "7s", "ls", "-l").exits(t, 255, "Waiting up to 7s", "Still waiting: ", "timed out", "still booting")
		s.ok("stop", "vm", "web")
		s.background("ssh", "web").exits(t, 255, "freehold start vm web")
		s.background("ssh", "missing", "--", "true").exits(t, 255, "not found")
		s.background("ssh", "--bogus", "web").exits(t, 255, "--bogus")
		s.background("ssh").exits(t, 255, "VM")
	})
}

func TestSavedSSHKeys(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		user, err := s.server.Identity.CreateUser(t.Context(), "bob", identity.RoleEdit, "a long password")
		must(t, err)
		bob := "--token=" + strings.TrimSpace(s.ok("create", "token", "ci", "--user", user.Name))
		keys := func(vm, expected string) {
			t.Helper()
			if got := strings.TrimSpace(s.ok("get", "vm", vm, "-o", "jsonpath={.spec.sshKeys[*]}")); got != expected {
				t.Errorf("the keys of %s are %q, want %q", vm, got, expected)
			}
		}
		apply := func(vm, spec string, flags ...string) string {
			s.stdin = "{kind: VirtualMachine, metadata: {name: " + vm + "}, spec: {image: debian, " + spec + "}}"
			return s.ok(append([]string{"apply", "-f", "-"}, flags...)...)
		}
		has(t, s.fails("create", "ssh-key", "mine"), "ssh-keygen")
		s.file(".ssh/id_ed25519", "-----BEGIN OPENSSH PRIVATE KEY-----")
		s.file(".ssh/id_ed25519.pub", publicKey)
		has(t, s.fails("create", "ssh-key", "mine", "--file", ".ssh/id_ed25519"), "--file", "private key")
		s.ok("create", "ssh-key", "mine")
		has(t, s.ok("get", "ssh-keys"), "admin", "SHA256:")

		apply("web", "")
		has(t, apply("web", "", bob), "unchanged")
		s.ok("diff", "-f", "-", "--exit-code")
		apply("web", "memoryMiB: 512", bob)
		keys("web", publicKey)
		s.stdin = strings.ReplaceAll(s.ok("get", "vm", "web", "-o", "yaml"), "name: web", "name: copy")
		s.ok("apply", "-f", "-")
		apply("web", "noSavedSSHKeys: true")
		keys("web", "")
		apply("db", "")
		apply("db", "sshKeys: ["+publicKey+"2]")
		apply("db", "")
		keys("db", "")
		apply("empty", "sshKeys: []")
		keys("empty", "")
		s.ok("create", "vm", "bare", "--image", "debian", "--no-saved-ssh-keys")
		keys("bare", "")

		has(t, s.fails("patch", "ssh-key", "mine", "-p", `{"spec":{"user":"bob"}}`, bob), "spec.user")
		has(t, s.fails("delete", "ssh-key", "mine", bob), "spec.user")
		s.stdin = "{kind: SSHKey, metadata: {name: planted}, spec: {user: admin, publicKeys: [" + publicKey + "2]}}"
		has(t, s.fails("apply", "-f", "-", bob), "spec.user")
		s.stdin = strings.Replace(s.stdin, "admin", "bob", 1)
		s.ok("apply", "-f", "-")
		apply("unconfirmed", "", bob)
		keys("unconfirmed", "")
		s.ok("patch", "ssh-key", "planted", "-p", "{}", bob)
		apply("confirmed", "", bob)
		keys("confirmed", publicKey+"2")
		s.ok("patch", "ssh-key", "planted", "-p", `{"spec":{"publicKeys":["`+publicKey+`"]}}`)
		apply("replaced", "", bob)
		keys("replaced", "")
		has(t, s.fails("create", "ssh-key", "mine", bob), "USER-DEVICE")
		want(t, s.ok("create", "ssh-key", bob), "ssh-key/bob created")
		s.stdin = "{kind: SSHKey, metadata: {name: bob}, spec: {publicKeys: [" + publicKey + "2]}}"
		has(t, s.fails("apply", "-f", "-"), `belongs to user "bob"`)
		s.ok("delete", "user", "bob", "--yes")
		want(t, s.ok("get", "ssh-keys", "-o", "name"), "ssh-key/mine")
	})
}

func TestVMLogsAndUsage(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.ok("create", "vm", "web", "--image", "debian", "--wait")
		s.ok("create", "vm", "off", "--image", "debian", "--wait")
		s.ok("stop", "vm", "off", "--wait")
		want(t, s.ok("logs", "vm/web"), "running on h1")
		top := func(args ...string) string {
			return strings.Join(strings.Fields(s.ok(append([]string{"top", "--no-headers"}, args...)...)), " ")
		}
		has(t, top("vms", "--sort-by", "cpu"), "web h1 Running 1000m 100% 1.0 GiB 100% - - - - off", "Stopped - -")
		has(t, top("host", "h1"), "1000m", "1.0 GiB 12%")
		has(t, s.fails("top", "vm", "missing"), "not found")

		<-time.After(2 * time.Minute)
		follow := s.background("logs", "vm", "web", "-f")
		follow.out.await(t, "running on h1\n")
		s.ok("migrate", "vm", "web", "--wait")
		follow.out.await(t, "running on h1\nrunning on h2\n")
		vm, err := s.server.Admin.VMUsageHistory(t.Context(), "web")
		must(t, err)
		host, err := s.server.Admin.HostUsageHistory(t.Context(), "h1")
		must(t, err)
		if len(vm.Samples) == 0 || vm.Samples[0].CPUMillicores != 1000 || len(host.Samples) == 0 {
			t.Errorf("history of the VM: %+v; of the host: %+v", vm, host)
		}
		s.ok("delete", "vm", "web", "--yes")
		follow.exits(t, 1, "not found")

		h, _ := onHost(r, "off")
		h.SetDown(true)
		s.background("top", "hosts").exits(t, 0, "cannot measure host")
	})
}
