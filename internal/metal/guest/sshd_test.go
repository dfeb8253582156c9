package guest

import (
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/metal/vm"
)

func TestOfferedSessionKeys(t *testing.T) {
	root := t.TempDir()
	if err := os.WriteFile(filepath.Join(root, "curl"), nil, 0o700); err != nil {
		t.Fatal(err)
	}
	hook := exec.Command("sh", "-c", sshdHook(vm.GuestData{}))
	hook.Env = []string{"FREEHOLD_TEST_ROOT=" + root, "PATH=" + root + ":" + os.Getenv("PATH")}
	out, err := hook.CombinedOutput()
	config, _ := os.ReadFile(filepath.Join(root, "etc/ssh/sshd_config.d/40-freehold.conf"))
	if err != nil || !strings.Contains(string(config), " http://169.254.169.254/v1/session_keys\n") {
		t.Errorf("%v: %s\n%s", err, out, config)
	}
	unrouted := exec.Command("sh", "-c", sshdHook(vm.GuestData{NoRoutedNIC: true}))
	unrouted.Env = hook.Env
	out, err = unrouted.CombinedOutput()
	if left, _ := os.ReadDir(filepath.Join(root, "etc/ssh/sshd_config.d")); err != nil || len(left) > 0 {
		t.Errorf("a guest without a routed interface keeps %v: %v: %s", left, err, out)
	}

	g := New(Config{})
	g.Update(vm.GuestData{ID: "a", SSHKeys: []string{"not for root"}})
	withdraw := g.OfferSessionKey("a", "first")
	g.OfferSessionKey("a", "second")
	g.OfferSessionKey("b", "another VM's")
	for _, want := range []string{"first\nsecond\n", "second\n"} {
		w := httptest.NewRecorder()
		g.handler("a").ServeHTTP(w, httptest.NewRequest("GET", "/v1/session_keys", nil))
		if w.Body.String() != want {
			t.Errorf("got %q, want %q", w.Body, want)
		}
		withdraw()
	}
}
