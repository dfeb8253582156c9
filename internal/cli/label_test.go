package cli

import (
	"strings"
	"testing"
)

func TestLabel(t *testing.T) {
	s := newShell(t)
	s.populate()
	s.ok("label", "machine", unassigned, "zone=4", "gpu=yes")
	if out := s.ok("get", "machines", "-l", "zone=4,gpu", "-o", "name"); out != "machine/"+unassigned+"\n" {
		t.Errorf("labeled machines: %s", out)
	}
	if out := s.ok("label", "machine/"+unassigned, "zone=4"); !strings.Contains(out, "unchanged") {
		t.Errorf("labeled again: %s", out)
	}
	if text := s.fails("label", "machine/"+unassigned, "zone=5"); !strings.Contains(text, "--overwrite") {
		t.Errorf("another value: %s", text)
	}
	s.ok("label", "machine/"+unassigned, "zone=5", "gpu-", "--overwrite")
	if out := s.ok("get", "machines", "-l", "zone=5,!gpu", "-o", "name"); out != "machine/"+unassigned+"\n" {
		t.Errorf("labeled machines: %s", out)
	}
	for _, args := range [][]string{
		{"label", "machine", unassigned}, {"label", "machine", unassigned, "=4"}, {"label", "machine", unassigned, "a=1", "a-"}, {"label", "machine", unassigned, "a=1", "b"},
		{"label", "a=1"}, {"label", "ng", "workers", "a=1"},
	} {
		s.fails(args...)
	}
}
