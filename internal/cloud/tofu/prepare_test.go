package tofu

import (
	"strings"
	"testing"
)

func TestMirrorMustBeDirectory(t *testing.T) {
	dir := t.TempDir()
	if text, err := cliConfig(dir); err != nil || !strings.Contains(text, `path = "`+dir+`"`) {
		t.Errorf("%s, %v", text, err)
	}
	if _, err := cliConfig(dir + "/none"); err == nil {
		t.Error("a missing directory was accepted")
	}
}
