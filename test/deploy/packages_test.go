//go:build integration && soak

//soak:part packaging

package deploy

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

func TestChecksums(t *testing.T) {
	cmd := exec.Command("sha256sum", "--check", "--strict", "SHA256SUMS")
	cmd.Dir = filepath.Dir(artifact(t, "SHA256SUMS"))
	out, err := output(cmd)
	check(t, err)
	entries, err := os.ReadDir(cmd.Dir)
	check(t, err)
	if got := strings.Count(out, ": OK"); got != len(entries)-1 {
		t.Errorf("%d of %d artifacts have a checksum:\n%s", got, len(entries)-1, out)
	}
}

func TestPackages(t *testing.T) {
	for _, tt := range []struct {
		name, config, user string
		// exposure is the limit for "systemd-analyze security", from 0 to 100.
		exposure string
		license  string
	}{
		{"freehold", "-rw------- /etc/freehold/server.env", "freehold", "20", "Mozilla Public License"},
		{"freehold-agent", "-rw------- /etc/freehold/agent.env", "freehold-agent", "30", "github.com/warpstreamlabs/bento@"},
		{"metald", "-rw-r--r-- /etc/freehold/metald.yaml", "", "75", "golang.zx2c4.com/wireguard@"},
	} {
		if tt.name == "metald" && runtime.GOARCH != "amd64" {
			continue
		}
		t.Run(tt.name, func(t *testing.T) {
			deb, root := artifact(t, tt.name+"_*.deb"), t.TempDir()
			run(t, "dpkg-deb", "--raw-extract", deb, root)
			packaged := run(t, "dpkg-deb", "--field", deb, "Version")
			run(t, "dpkg", "--compare-versions", "1.2.3~rc.1", "lt", packaged)
			run(t, "dpkg", "--compare-versions", packaged, "lt", "1.2.3~rc.2")
			contains(t, run(t, filepath.Join(root, "usr/bin", tt.name), "--version"), version)
			contains(t, readFile(t, root, "usr/share/licenses", tt.name, "THIRD-PARTY"), tt.license, "The Go Authors")
			mode, config, _ := strings.Cut(tt.config, " ")
			contains(t, readFile(t, root, "DEBIAN/conffiles"), config)
			contains(t, run(t, "stat", "--format=%A %U", root+config), mode+" root")

			// The archive and the rpm have the same files as the deb.
			prefix := t.TempDir()
			run(t, "tar", "-xzf", artifact(t, tt.name+"_*.tar.gz"), "--strip-components=1", "-C", prefix)
			run(t, "diff", "-r", "--exclude=etc", prefix, root+"/usr")
			run(t, "diff", "-r", prefix+"/etc", root+"/etc")
			rpm := artifact(t, tt.name+"-1.*.rpm")
			query := func(args ...string) string {
				return run(t, "rpm", append([]string{"--dbpath", t.TempDir(), rpm}, args...)...)
			}
			contains(t, query("--checksig"), "digests OK")
			contains(t, query("-qp", "--configfiles"), config)
			contains(t, query("-qp", "--scripts"), "name="+tt.name+"\n")
			for line := range strings.Lines(query("-qp", "--queryformat", `[%{FILENAMES} %{FILEMODES:perms} %{FILESIZES}\n]`)) {
				path, want, _ := strings.Cut(strings.TrimSpace(line), " ")
				contains(t, run(t, "stat", "--format=%A %s", root+path), want)
			}

			if tt.user != "" {
				run(t, "systemd-sysusers", "--root", root)
				contains(t, readFile(t, root, "etc/passwd"), tt.user+":x:")
			}
			// systemd-analyze looks for the binary in the standard directories, and only warns of unknown keys.
			unit := filepath.Join(root, "usr/lib/systemd/system", tt.name+".service")
			const verify = `mount --bind "$0/usr/bin" /usr/local/bin && systemd-analyze verify --recursive-errors=no "$1" 2>&1`
			if out := run(t, "unshare", "--mount", "sh", "-c", verify, root, unit); out != "" {
				t.Errorf("systemd-analyze verify: %s", out)
			}
			run(t, "systemd-analyze", "security", "--offline=yes", "--threshold="+tt.exposure, unit)
		})
	}
}
