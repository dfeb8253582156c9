package tofu

import (
	"strings"
	"testing"
)

func TestMirrorHasToBeAFolder(t *testing.T) {
	folder := t.TempDir()
	if text, err := cliConfig(folder); err != nil || !strings.Contains(text, `path = "`+folder+`"`) {
		t.Errorf("%s, %v", text, err)
	}
	if _, err := cliConfig(folder + "/none"); err == nil {
		t.Error("a folder that is not there is taken")
	}
}
