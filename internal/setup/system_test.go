package setup

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestRepeatMakesUpForAMissedRestart(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "server.yaml")
	const systemctl = "#!/bin/sh\ncase $1 in show) echo active ;; restart) exit $RESTART_STATUS ;; esac\n"
	if err := errors.Join(os.WriteFile(file, nil, 0o600), os.WriteFile(filepath.Join(dir, "systemctl"), []byte(systemctl), 0o700)); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir)
	for _, run := range []struct {
		name, restartStatus string
		fails               bool
	}{
		{"the first run ends before the restart", "1", true},
		{"a repeat tries again", "1", true},
		{"the restart succeeds", "0", false},
		{"no restart is due any more", "1", false},
	} {
		t.Setenv("RESTART_STATUS", run.restartStatus)
		in := &installer{timeout: time.Minute, runDir: dir}
		err := in.startService(t.Context(), serverService, file, map[string]any{"listen": ":8443"}, false)
		if (err != nil) != run.fails {
			t.Fatalf("%s: error = %v", run.name, err)
		}
	}
}

func TestOnlyAGeneratedPasswordIsRemoved(t *testing.T) {
	for _, text := range []string{"", "#FREEHOLD_ADMIN_PASSWORD=\n", "FREEHOLD_ADMIN_PASSWORD=mine\n"} {
		saved := setLine(text, generatedPasswordPrefix, "generated")
		if got := parseEnv(saved)["admin-password"]; got != "generated" {
			t.Errorf("the password in %q is %q", saved, got)
		}
		for _, before := range []string{text, saved} {
			if got := withoutGeneratedPassword(before + "A=b\n"); got != text+"A=b\n" {
				t.Errorf("%q became %q", before, got)
			}
		}
	}
}
