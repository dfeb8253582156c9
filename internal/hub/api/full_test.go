//go:build integration

package api_test

import (
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMutationsOnFullDisk(t *testing.T) {
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=8m"); err != nil {
		t.Fatalf("mount a tmpfs (requires root): %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(dir, 0); err != nil {
			t.Errorf("unmount: %v", err)
		}
	})
	fx := newFixtureIn(t, dir)
	fx.node("node-a")
	cfg := fx.config("command: one")
	fx.run("node-a", "orders", cfg)
	before := fx.get(orders).Field("desired.generation").(float64)

	ballast := filepath.Join(dir, "ballast")
	fill(t, ballast)
	path, body := orders+"/desired-state", object{"state": "running", "config_version": cfg}
	accepted := 0
	var rejected *apitest.Response
	for rejected == nil && accepted < 10_000 {
		// The write-ahead log may still have allocated space.
		if a := fx.put(path, body, "Idempotency-Key", "full"+string(rune('a'+accepted%26))+fx.get(orders).Text("intent_id")); a.Status == 202 {
			accepted++
		} else {
			rejected = a
		}
	}
	if rejected == nil {
		t.Fatal("the disk was not filled")
	}
	rejected.WantHubError(503, "repository_unavailable")
	s := fx.get(orders).Want(200)
	if g := s.Field("desired.generation"); g != before+float64(accepted) {
		t.Errorf("generation %v after %d accepted mutations from %v", g, accepted, before)
	}
	if n := fx.get("/operations?page_size=1").Field("total"); n != before+float64(accepted) {
		t.Errorf("%v operations for generation %v", n, s.Field("desired.generation"))
	}
	if err := os.Remove(ballast); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "a mutation is accepted again", func() ([]byte, bool) {
		a := fx.put(path, body)
		return a.Body, a.Status == 202
	})
	// Rejections are audited once there is space again.
	wait.Until(t, "the rejection to be audited", func() ([]byte, bool) {
		a := fx.send("admin", "GET", "/audit?outcome=rejected", nil).Want(200)
		return a.Body, a.Field("total").(float64) > 0
	})
}

// fill writes a file until the disk is full.
func fill(t *testing.T, path string) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for _, size := range []int{64 << 10, 4 << 10} {
		for block := make([]byte, size); ; {
			if _, err := f.Write(block); err != nil {
				break
			}
		}
	}
}
