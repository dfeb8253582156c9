//go:build integration

package apply

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu"
)

// The real OpenTofu talks to the handler directly, without the supervisor's proxy.
func TestBackendWithOpenTofu(t *testing.T) {
	d := newFixture(t)
	pw := d.fakeRun("run-1")
	binary, err := tofu.Find(t.Context(), os.Getenv("FREEHOLD_TOFU"))
	if err != nil {
		t.Fatal(err)
	}
	work := t.TempDir()
	write := func(text string) {
		if err := os.WriteFile(filepath.Join(work, "main.tf.json"), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	enc, _ := json.Marshal(tofu.Encryption("a passphrase of some length"))
	url := d.url + "/api/v1/tenants/prod/state"
	run := func(encryption string, args ...string) (string, error) {
		cmd := exec.Command(binary.Path, args...)
		cmd.Dir = work
		cmd.Env = []string{
			"TF_CLI_CONFIG_FILE=" + filepath.Join(d.Dir, "tofurc"), "TF_HTTP_ADDRESS=" + url, "TF_HTTP_LOCK_ADDRESS=" + url + "/lock",
			"TF_HTTP_UNLOCK_ADDRESS=" + url + "/lock", "TF_HTTP_USERNAME=run", "TF_HTTP_PASSWORD=" + pw, "TF_ENCRYPTION=" + encryption,
			"TF_HTTP_RETRY_MAX=0", "HOME=" + work, "PATH=" + os.Getenv("PATH"),
		}
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	write(`{"terraform":{"backend":{"http":{}}},"resource":{"terraform_data":{"a":{"input":"x"}}}}`)
	for _, args := range [][]string{{"init", "-input=false", "-no-color"}, {"apply", "-auto-approve", "-no-color"}, {"apply", "-auto-approve", "-no-color"}} {
		if out, err := run(string(enc), args...); err != nil {
			t.Fatalf("tofu %v: %v\n%s", args, err, out)
		}
	}
	rec := d.record()
	if rec.State == nil || rec.State.Version != 1 || rec.Lock.Acquired {
		t.Errorf("record %+v, lock %+v", rec.State, rec.Lock)
	}
	write(`{"terraform":{"backend":{"http":{}}},"resource":{"terraform_data":{"a":{"input":"y"}}}}`)
	if out, err := run("", "apply", "-auto-approve", "-no-color"); err == nil {
		t.Errorf("apply without encryption succeeded: %s", out)
	}
	if d.record().State.Version != 1 {
		t.Error("the state was replaced")
	}
}
