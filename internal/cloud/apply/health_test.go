package apply

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestRunThatCannotStart(t *testing.T) {
	script := func(text string) func(string) error {
		return func(path string) error { return os.WriteFile(path, []byte("#!/bin/sh\n"+text+"\n"), 0o700) }
	}
	notExecutable := func(path string) error { return os.WriteFile(path, nil, 0o600) }
	missing := func(string) error { return nil }
	supervisor, err := tofutest.Supervisor()
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		replace func(path string) error
		want    string
	}{
		"tofu is missing":              {missing, "no such file"},
		"tofu is not executable":       {notExecutable, "permission denied"},
		"tofu is another program":      {script("exit 0"), "unrecognized output"},
		"supervisor is missing":        {missing, "no such file"},
		"supervisor is not executable": {notExecutable, "permission denied"},
		"supervisor exits at once":     {script("echo unknown command >&2; exit 3"), "exit status 3: unknown command"},
		"supervisor fails only in a run": {
			script(fmt.Sprintf("[ $# = 1 ] && exec %q tofu-run; echo out of threads >&2; exit 4", supervisor[0])), "(exit status 4): out of threads",
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := newFixture(t)
			d.close()
			config := d.config(d.Store)
			binary := &config.Supervisor[0]
			if strings.HasPrefix(name, "tofu") {
				binary = &config.Tofu.Path
			}
			link, target := filepath.Join(t.TempDir(), "binary"), *binary
			*binary = link
			err := os.Symlink(target, link)
			if err == nil {
				d.Service, err = New(t.Context(), config)
			}
			if err := errors.Join(err, os.Remove(link), c.replace(link)); err != nil {
				t.Fatal(err)
			}

			spec := d.things(map[string]tofutest.Thing{"a": {}})
			_ = d.Begin(t.Context(), spec) // The result is in the record.
			wait.Until(t, "the apply is settled", func() (*Record, bool) { return d.record(), !d.IsActive(spec.UID) })
			if last := d.record().Last; last.Result != string(tofu.Failed) || !strings.Contains(last.Message, c.want) {
				t.Errorf("apply: %+v", last)
			}
			if _, err := d.Health(); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("Health: %v", err)
			}
			if _, err := d.Plan(t.Context(), spec); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("Plan: %v", err)
			}

			if err := errors.Join(os.RemoveAll(link), os.Symlink(target, link)); err != nil {
				t.Fatal(err)
			}
			if _, err := d.Health(); err != nil && !strings.HasSuffix(name, "only in a run") {
				t.Errorf("Health after the repair: %v", err)
			}
			last := d.apply(spec)
			if _, err := d.Health(); err != nil || last.Result != string(tofu.Succeeded) {
				t.Errorf("retry: %+v; Health: %v", last, err)
			}
		})
	}
}

func TestFailedApplyIsHealthy(t *testing.T) {
	d := newFixture(t)
	spec := d.things(nil)
	spec.Stages[0].Config = []byte("not a configuration")
	last := d.apply(spec)
	if _, err := d.Health(); err != nil || last.Result != string(tofu.Failed) {
		t.Errorf("apply: %+v; Health: %v", last, err)
	}
}

func TestDeletedTemplateIsPreparedAgain(t *testing.T) {
	d := newFixture(t)
	for i, path := range []string{d.template, d.Service.Dir} {
		if err := os.RemoveAll(path); err != nil {
			t.Fatal(err)
		}
		last := d.apply(d.things(map[string]tofutest.Thing{"a": {}}))
		if _, err := d.Health(); err != nil || last.Result != string(tofu.Succeeded) {
			t.Errorf("apply %d: %+v; Health: %v", i, last, err)
		}
	}
}
