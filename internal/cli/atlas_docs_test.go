package cli

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/atlas/atlastest"
)

// codeBlocks returns the fenced blocks of a page that have the given language.
func codeBlocks(t *testing.T, page, language string) (blocks []string) {
	text, err := os.ReadFile(filepath.Join(testdata, "../../../docs", page))
	must(t, err)
	for _, m := range regexp.MustCompile("(?ms)^```"+language+"\n(.*?)^```$").FindAllStringSubmatch(string(text), -1) {
		blocks = append(blocks, m[1])
	}
	if len(blocks) == 0 {
		t.Fatalf("%s has no %s blocks", page, language)
	}
	return blocks
}

// runPage runs the sh blocks of a page, and returns their output.
func (s *shell) runPage(page string) (out string) {
	word := regexp.MustCompile(`'[^']*'|\S+`)
	for line := range strings.Lines(strings.Join(codeBlocks(s.t, page, "sh"), "")) {
		if command, private := strings.CutPrefix(line, "(umask 077; "); private {
			line = strings.TrimSuffix(command, ")\n")
		}
		line, file, redirected := strings.Cut(line, " > ")
		var args []string
		for _, w := range word.FindAllString(line, -1)[1:] {
			args = append(args, strings.Trim(w, "'"))
		}
		if redirected {
			s.file(strings.TrimSpace(file), s.ok(args...))
		} else {
			out += s.ok(args...)
		}
	}
	return out
}

func TestRunVMsPageWorks(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.ok("delete", "image/debian", "address-pool/lan")
		s.ok("create", "image", "debian-13", "--file", "disk.raw") // takes precedence over the catalog
		s.file("~/.ssh/id_ed25519.pub", publicKey)
		s.runPage("how-to/run-vms.md")
	})
}

func TestUseVolumesPageWorks(t *testing.T) {
	const page = "how-to/use-volumes.md"
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.ok("create", "image", "debian-13", "--file", "disk.raw")
		s.file("user-data.yaml", codeBlocks(t, page, "yaml")[0])
		has(t, s.runPage(page), codeBlocks(t, page, "text")...)
	})
}

func TestSnapshotAndBackupPagesWork(t *testing.T) {
	for _, page := range []string{"how-to/snapshot-a-vm.md", "how-to/back-up-vms.md"} {
		t.Run(filepath.Base(page), func(t *testing.T) {
			withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
				s.okLine("create volume data --size 1GiB")
				s.okLine("create vm db --image debian --volume data --wait")
				has(t, s.runPage(page), codeBlocks(t, page, "text")...)
			})
		})
	}
}

func TestAtlasReferenceManifestsWork(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		for _, s.stdin = range codeBlocks(t, "reference/atlas-api.md", "yaml") {
			if strings.HasPrefix(s.stdin, "kind: HostToken") {
				has(t, s.fails("apply", "-f", "-"), "freehold create host-token")
				continue
			}
			s.ok("apply", "-f", "-")
			if strings.HasPrefix(s.stdin, "kind: VirtualMachine") || strings.HasPrefix(s.stdin, "kind: VMBackup\n") {
				s.ok("wait", "-f", "-")
			}
			if out := s.ok("apply", "-f", "-"); strings.Count(out, " unchanged\n") != strings.Count(out, "\n") {
				t.Errorf("applying the manifest again: %s", out)
			}
		}
	})
}
