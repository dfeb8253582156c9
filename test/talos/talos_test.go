//go:build integration && soak

//soak:part talos-machines

package talos

import (
	"os"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/pathtest"
)

// TestTenantLifecycle follows one control plane and one worker from discovery to deletion, with
// the commands that a user would type. kubectl, talosctl and the raw disks confirm the results.
func TestTenantLifecycle(t *testing.T) {
	l := startLab(t)
	l.startServer()
	pathtest.Must(t, os.CopyFS(l.dir, os.DirFS("testdata")))
	controlPlane := l.addMachine("control-plane", 11, 2, "scsi-hd")
	worker := l.addMachine("worker", 12, 1, "virtio-blk-pci")
	const controlPlaneAddress, workerAddress = "10.77.0.11", "10.77.0.13" // The worker's is static.

	l.step("discover", func(*testing.T) {
		l.until("freehold discover %s && test $(freehold get machines -o name | wc -l) = 2", network)
	})
	l.step("install", func(*testing.T) {
		l.run("freehold apply -f tenant.yaml")
		l.run("freehold wait machines --all --for=installing --timeout 2m")
		l.untilReady()
		l.expect("^active$", "freehold get tenant lab -o jsonpath={.status.phase}")
		l.run("freehold kubeconfig lab --file kubeconfig && freehold talosconfig lab --file talosconfig")
		l.expect("10.77.0.10:6443", "kubectl config view") // the VIP
		l.expect(`(?s)\ncontrol-plane +NotReady.*\nworker +NotReady.* `+workerAddress, "kubectl get nodes -o wide")
		l.run("freehold wait tenant/lab --for=condition=CNIMissing --timeout 0")
		l.expectSmallVolume(workerAddress)
	})
	l.step("run a pod", func(*testing.T) {
		l.run("kubectl apply -f cni.yaml -f workload.yaml")
		l.untilPodRuns()
	})
	l.step("cut off the worker", func(*testing.T) {
		// Isolated ports reach the server, but not each other.
		const isolate = "bridge link set dev worker isolated %[1]s && bridge link set dev control-plane isolated %[1]s"
		l.run(isolate, "on")
		l.until("freehold describe tenant lab | sed '/^Events/,$d' | grep 'stopped updating its Node'")
		l.expect("NotReady", "kubectl get node worker")
		l.run(isolate, "off")
		l.untilReady()
		// The control plane proxies talosctl over a connection that the worker may have closed in the meantime.
		l.until("talosctl -n %s read /proc/uptime", workerAddress)
		l.untilPodRuns()
	})
	l.step("patch with reboot", func(t *testing.T) {
		bootID, pod := l.bootID(workerAddress), l.run("kubectl get pods -o name")
		l.run("freehold apply -f patch.yaml")
		l.untilReady()
		l.expect("LAB: patched", "talosctl -n %s get machineconfig -o yaml | grep LAB", workerAddress)
		if l.bootID(workerAddress) == bootID {
			t.Error("the worker did not reboot")
		}
		l.untilPodRuns() // The Node was uncordoned.
		l.expect("^$", "kubectl get %s --ignore-not-found", pod)
	})
	l.step("upgrade Kubernetes", func(*testing.T) {
		l.run("freehold patch tenant lab -p 'spec: {kubernetesVersion: 1.34.3}'")
		l.untilReady()
		l.expect("Server Version: v1.34.3", "kubectl version")
		l.expect(`(?s)\ncontrol-plane .* v1.34.3\nworker .* v1.34.3$`, "kubectl get nodes")
		l.expect("kube-proxy:v1.34.3", "kubectl -n kube-system get daemonset kube-proxy -o wide")
		l.until("kubectl -n kube-system rollout status daemonset kube-proxy --timeout 1m")
		l.expect("upgrade", "freehold get etcd-snapshots -t lab")
	})
	l.step("rotate the credentials", func(*testing.T) {
		l.run("kubectl create configmap before")
		l.run("freehold create etcd-snapshot manual -t lab --wait") // The next step restores it.
		l.rotate(controlPlaneAddress, workerAddress)
		l.untilPodRuns()
	})
	l.step("restore a snapshot", func(*testing.T) {
		// Restore an uploaded copy, so that the server has to recognize its cluster in a real database.
		l.run("freehold export etcd-snapshot manual -t lab > manual.snapshot")
		l.run("freehold create etcd-snapshot uploaded -t lab --from-file manual.snapshot --wait")
		l.run("kubectl create configmap after")
		controlPlane.powerOff()
		l.bootBlank(controlPlane)
		l.until("freehold describe tenant lab | sed '/^Events/,$d' | grep 'freehold restore tenant'")
		l.run("freehold restore tenant lab --snapshot uploaded --wait --timeout %s", waitTimeout)
		l.untilReady()
		l.expect("^configmap/before$", "kubectl get configmap before after --ignore-not-found -o name")
		l.untilPodRuns()
		l.expectOldCredentialsRefused(controlPlaneAddress, workerAddress)
	})
	l.step("release and import", func(t *testing.T) {
		before := l.bootID(controlPlaneAddress) + l.bootID(workerAddress)
		l.run("freehold delete tenant lab --keep-cluster")
		l.run("freehold import tenant lab --talosconfig talosconfig --dry-run")
		l.run("freehold import tenant lab --talosconfig talosconfig --wait")
		if l.bootID(controlPlaneAddress)+l.bootID(workerAddress) != before {
			t.Error("a machine rebooted")
		}
	})
	token := ""
	l.step("drain and scale down", func(*testing.T) {
		token = l.run("talosctl -n %s get machineconfig v1alpha1 -o jsonpath={.spec} | sed -n 's/^ *token: //p'", workerAddress)
		l.run("kubectl create poddisruptionbudget web-budget --selector app=web --min-available 1")
		l.run("freehold scale node-group lab-worker -t lab --count 0")
		l.until("freehold describe tenant lab | sed '/^Events/,$d' | grep web-budget")
		l.expect("Ready,SchedulingDisabled", "kubectl get node worker")
		l.expect("Running", "kubectl get pods")
		l.run("kubectl delete poddisruptionbudget web-budget")
		// The import could not learn the DHCP lease to which the reset returns the worker.
		l.until("freehold discover %s && freehold get machine %s -o jsonpath={.spec.managementAddress} | grep -F 10.77.0.12", network, worker.object())
		l.untilReady()
		l.expect("^node/control-plane$", "kubectl get nodes -o name")
		// The control plane takes over from the last worker. Talos updates the Node after it accepts the configuration.
		l.until("kubectl get nodes -l '!node.kubernetes.io/exclude-from-external-load-balancers' | grep control-plane")
		l.until(`taints=$(kubectl get node control-plane -o jsonpath={.spec.taints}) && test -z "$taints"`)
	})
	l.step("delete", func(*testing.T) {
		const keySlots = `"keyslots":{"` // in the LUKS header, without which a volume is unreadable
		const countMatches = `tr -d "\0" <%s.raw | grep -acF '%s' || true`
		l.expect("^[1-9]", countMatches, controlPlane.name, keySlots)
		l.run("freehold delete tenant lab --timeout %s", waitTimeout)
		for _, m := range []*machine{controlPlane, worker} {
			l.run("freehold wait machine %s --for=maintenance --timeout 2m", m.object())
			l.run("talosctl -n 10.77.0.%d get disks --insecure", m.id)
			m.powerOff()
			l.expect("^0$", countMatches, m.name, token+"\n"+keySlots)
		}
	})
}

// waitTimeout lets a command report what it waits for before stepTimeout kills it.
const waitTimeout = stepTimeout - time.Minute

func (l *lab) untilReady() {
	l.t.Helper()
	l.run("freehold wait tenant/lab --timeout %s", waitTimeout)
}

// expectRunning asks Talos, and not Kubernetes, whether a machine runs a pod with each of the name prefixes.
func (l *lab) expectRunning(address string, prefixes ...string) {
	l.t.Helper()
	for _, prefix := range prefixes {
		l.expect("/"+prefix+".*CONTAINER_RUNNING", "talosctl -n %s containers --kubernetes", address)
	}
}

func (l *lab) untilPodRuns() {
	l.t.Helper()
	l.until("kubectl logs deployment/web | grep started")
}

// expectSmallVolume checks that a machine started with the patch small-volume of tenant.yaml.
func (l *lab) expectSmallVolume(address string) {
	l.t.Helper()
	l.expect(`partition +ready .* 5\.4 GB`, "talosctl -n %s get volumestatus EPHEMERAL", address)
}

func (l *lab) bootID(address string) string {
	l.t.Helper()
	return l.run("talosctl -n %s read /proc/sys/kernel/random/boot_id", address)
}
