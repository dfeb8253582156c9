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

func TestRunVMsPageWorks(t *testing.T) {
	word := regexp.MustCompile(`'[^']*'|\S+`)
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.ok("delete", "image/debian", "address-pool/lan")
		s.ok("create", "image", "debian-13", "--file", "disk.raw") // takes precedence over the catalog
		s.file("~/.ssh/id_ed25519.pub", publicKey)
		for line := range strings.Lines(strings.Join(codeBlocks(t, "how-to/run-vms.md", "sh"), "")) {
			var args []string
			for _, w := range word.FindAllString(line, -1)[1:] {
				args = append(args, strings.Trim(w, "'"))
			}
			s.ok(args...)
		}
	})
}

func TestAtlasReferenceManifestsWork(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		for _, s.stdin = range codeBlocks(t, "reference/atlas-api.md", "yaml") {
			if strings.HasPrefix(s.stdin, "kind: HostToken") {
				has(t, s.fails("apply", "-f", "-"), "freehold create host-token")
				continue
			}
			s.ok("apply", "-f", "-")
			if strings.HasPrefix(s.stdin, "kind: VirtualMachine") {
				s.ok("wait", "-f", "-")
			}
			if out := s.ok("apply", "-f", "-"); strings.Count(out, " unchanged\n") != strings.Count(out, "\n") {
				t.Errorf("applying the manifest again: %s", out)
			}
		}
	})
}
