package testkit

import (
	"context"
	"os/exec"
	"testing"

	"github.com/vishvananda/netns"
)

// Namespace creates a network namespace for the duration of the test. It requires root. It uses
// ip(8), which makes /run/netns a shared mount so that namespaces cannot hide each other.
func Namespace(t testing.TB, name string) netns.NsHandle {
	t.Helper()
	if out, err := exec.CommandContext(t.Context(), "ip", "netns", "add", name).CombinedOutput(); err != nil {
		t.Fatalf("create network namespace %s (requires root): %v\n%s", name, err, out)
	}
	t.Cleanup(func() {
		if out, err := exec.CommandContext(context.WithoutCancel(t.Context()), "ip", "netns", "delete", name).CombinedOutput(); err != nil {
			t.Errorf("remove the network namespace %s: %v\n%s", name, err, out)
		}
	})
	ns, err := netns.GetFromName(name)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = ns.Close() })
	return ns
}
