//go:build integration && soak

//soak:part environments

package metal

import (
	"io"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestEnvironments boots a VM, and adopts it after a restart with another spelling of --data.
func TestEnvironments(t *testing.T) {
	t.Parallel()
	for _, e := range pathtest.Environments {
		t.Run(e.Name, func(t *testing.T) {
			s, r := e.Create(t), newRegion(t)
			// The link is in a directory that VMs cannot search.
			pathtest.Must(t, os.Symlink("../base", s.Abs("sub/alias")), os.Symlink(proctest.Binary(t, "metald"), s.Abs("sub/metald")))
			data := s.Rel("base/")
			h := &host{t: t, region: r, base: s.Abs("base"), temp: s.Abs("tmp"), prefix: letters(6), logs: &hostLog{}}
			h.command = func(args ...string) *exec.Cmd {
				return s.Command(append(append([]string{s.Rel("sub/metald")}, args...), "--data", data)...)
			}
			h.namespace, h.address = r.newHostNamespace()
			h.startWithCleanup()

			address := public(1)
			h.create("web", h.spec(address))
			h.waitConverged("web")
			boot := r.bootID(address)
			h.kill()
			data = s.Rel("sub/alias")
			h.start()
			h.waitConverged("web")

			id := h.call(http.StatusCreated, http.MethodPost, vmPath("web")+"/snapshots", nil).Text("id")
			h.snapshotUntil(id, "staged", func(s *metalv1.Snapshot) bool { return len(s.Artifacts) > 0 && s.Artifacts[0].SHA256 != "" })
			checkConsole(t, s, boot)
			if again := r.bootID(address); again != boot {
				t.Errorf("the VM rebooted: boot ID %s, then %s", boot, again)
			}
			s.CheckModes(t, "base", func(info fs.FileInfo) fs.FileMode {
				name := info.Name()
				if info.Mode()&fs.ModeSocket != 0 || strings.HasSuffix(name, ".key") || strings.HasPrefix(name, "metald.db") || name == "seed.iso" {
					return 0o077
				}
				return 0o020
			})
			h.call(http.StatusNoContent, http.MethodDelete, "/v1/snapshots/"+id, nil)
		})
	}
}

// checkConsole requires "metald vm console" to reach the guest.
func checkConsole(t *testing.T, s *pathtest.Site, boot string) {
	t.Helper()
	cmd := s.Command(s.Rel("sub/metald"), "vm", "console", "web")
	cmd.Env = append(cmd.Env, "METALD_BASE_DIR="+s.Rel("base"))
	keyboard, err := cmd.StdinPipe()
	pathtest.Must(t, err)
	console := proctest.Start(t, cmd)
	defer console.Kill()
	wait.Until(t, "the console responds", func() (string, bool) {
		_, _ = io.WriteString(keyboard, "echo id=$(cat /proc/sys/kernel/random/boot_id)\n")
		return proctest.Tail(console.Output(), 2000), strings.Contains(console.Output(), "id="+boot)
	})
}
