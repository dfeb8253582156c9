//go:build integration && soak

package talos

import (
	"os"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/pathtest"
)

func (l *lab) untilReady() {
	l.t.Helper()
	l.run("freehold wait tenant/lab --timeout %s", stepTimeout-time.Minute)
}

// TestTenantLifecycle follows one control plane and one worker from discovery to deletion, with
// the commands that a user would type.
func TestTenantLifecycle(t *testing.T) {
	l := startLab(t)
	pathtest.Must(t, os.CopyFS(l.dir, os.DirFS("testdata")))
	l.addMachine("control-plane", 11, "scsi-hd")
	l.addMachine("worker", 12, "virtio-blk-pci")

	l.step("discover", func(*testing.T) {
		l.until("freehold discover %s && test $(freehold get machines -o name | wc -l) = 2", network)
	})
	l.step("install", func(*testing.T) {
		l.run("freehold apply -f tenant.yaml")
		l.run("freehold wait machines --all --for=installing --timeout 2m")
		l.untilReady()
		l.expect("^active$", "freehold get tenant lab -o jsonpath={.status.phase}")
		l.run("freehold kubeconfig lab --file kubeconfig && freehold talosconfig lab --file talosconfig")
	})
	l.step("run a pod", func(*testing.T) {
		l.run("freehold wait tenant/lab --for=condition=CNIMissing --timeout 5m")
		l.run("kubectl apply -f cni.yaml -f workload.yaml")
		l.until("kubectl logs deployment/web | grep started")
	})
	l.step("hold", func(t *testing.T) { t.Fail() })
}
