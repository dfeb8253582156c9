//go:build integration && soak

//soak:part talos-vms

package talos

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
)

// TestTenantOnVMs runs a tenant of the class atlas on two real hosts: first one node, then a second
// one on the other host, which is later drained. A StatefulSet must lose no record meanwhile.
func TestTenantOnVMs(t *testing.T) {
	l := startLab(t)
	pathtest.Must(t, os.CopyFS(l.dir, os.DirFS("testdata")))
	l.publishRecordsImage()
	// The hosts get a copy of the lab's QEMU that VM users can read.
	qemu := l.run("mktemp -d")
	t.Cleanup(func() { _ = os.RemoveAll(qemu) })
	l.run("cp -r %[1]q/emulator %[2]q && cp %[1]q/qemu %[2]q/qemu-system-x86_64 && chmod 755 %[2]q", l.images, qemu)
	// Emulating the vector instructions of a recent CPU is slower than doing without them. The default
	// mesh prefix contains the registry's address.
	l.start("server", `env PATH="`+qemu+`:$PATH" METALD_CPU_MODEL=Westmere freehold dev --data data --machines 0 --hosts 2 --mesh-prefix 10.128.0.0/11`)
	const controlPlane, worker = "lab--control-plane-0", "lab--workers-0"
	status := func(vm, field string) string {
		return l.run("freehold get vm %s -o jsonpath={.status.%s}", vm, field)
	}
	// The kubelet and flannel must use the mesh address, and not the one that all guests share.
	expectMeshAddress := func(vm string) {
		address := status(vm, "meshIPv4")
		l.expect(`\n`+vm+` +Ready .* `+regexp.QuoteMeta(address)+" ", "kubectl get nodes -o wide")
		l.until("kubectl describe node %s | grep 'flannel.*public-ip'", vm)
		l.expect("public-ip: "+regexp.QuoteMeta(address)+"\n", "kubectl describe node %s", vm)
	}

	l.step("create", func(*testing.T) {
		l.until("freehold wait host/h1 host/h2 --for=ready")
		l.run(`cd %q && freehold create image talos --file nocloud/disk.raw --kernel vmlinuz --initrd nocloud/initrd \
			--cmdline "$(cat nocloud/cmdline)" --wait`, l.images)
		l.writeTenantOnVMs("vms.yaml")
		l.run("freehold cordon host h2 && freehold apply -f vms.yaml")
		l.untilReady()
		l.run("freehold kubeconfig lab --file kubeconfig && freehold talosconfig lab --file talosconfig")
		l.run("kubectl wait node/%s --for=condition=Ready --timeout %s", controlPlane, waitTimeout)
		endpoint := l.run("freehold get load-balancer lab-api -o jsonpath={.spec.address}")
		l.expect("server: https://"+regexp.QuoteMeta(endpoint)+":6443", "kubectl config view")
		expectMeshAddress(controlPlane)
		// Without workers, the control plane runs pods and serves load balancers.
		l.expect("^$", "kubectl get nodes -l node.kubernetes.io/exclude-from-external-load-balancers -o name")
		l.until(`taints=$(kubectl get node %s -o jsonpath={.spec.taints}) && test -z "$taints"`, controlPlane)
		l.expect("https://"+regexp.QuoteMeta(status(controlPlane, "meshIPv4"))+":2380", "talosctl -n %s etcd members", status(controlPlane, "publicIPv4"))
	})
	l.step("add a worker", func(*testing.T) {
		l.run("freehold uncordon host h2 && freehold cordon host h1")
		l.run("freehold scale node-group workers -t lab --count 1")
		l.untilReady()
		l.run("kubectl wait node/%s --for=condition=Ready --timeout %s", worker, waitTimeout)
		expectMeshAddress(worker)
		l.expectSmallVolume(status(worker, "publicIPv4"))
	})
	// Each request enters at the control plane's public address and crosses the mesh.
	serves := func() {
		l.until("curl -fsS -m 20 http://%s:30080/hostname | grep -x %s", status(controlPlane, "publicIPv4"), worker)
		l.untilPodRuns()
	}
	l.step("serve a NodePort", func(*testing.T) {
		l.run("kubectl label namespace default pod-security.kubernetes.io/enforce=privileged && kubectl apply -f nodeport.yaml")
		serves()
	})
	var app *statefulSet
	l.step("run a StatefulSet", func(*testing.T) {
		app = l.startStatefulSet(controlPlane)
		app.expectHost("h1")
	})
	l.step("move its pod", func(*testing.T) {
		app.runOn(worker, "kubectl delete pod records-0")
		app.untilWritten()
		app.expectHost("h2")
	})
	l.step("expand its volume", func(*testing.T) {
		l.run(`kubectl patch pvc data-records-0 -p '{"spec":{"resources":{"requests":{"storage":"512Mi"}}}}'`)
		l.until("kubectl get pvc data-records-0 -o jsonpath={.status.capacity.storage} | grep -x 512Mi")
		l.expect(`/dev/sd\w+ +0\.[45]\d .*globalmount`, "talosctl -n %s mounts", status(worker, "publicIPv4"))
		app.untilWritten()
	})
	l.step("drain a host", func(t *testing.T) {
		address := status(worker, "publicIPv4")
		bootID := l.bootID(address)
		l.run("freehold uncordon host h1 && freehold drain host h2 --wait --timeout %s", waitTimeout)
		if host := status(worker, "host"); host != "h1" || l.bootID(address) != bootID {
			t.Errorf("the worker is on %s, and did not move live", host)
		}
		serves()
		app.untilWritten()
		app.expectHost("h1")
	})
	l.step("upgrade Kubernetes", func(*testing.T) {
		l.run("freehold patch tenant lab -p 'spec: {kubernetesVersion: 1.34.3}'")
		l.untilReady()
		l.expect("Server Version: v1.34.3", "kubectl version")
		app.untilWritten()
	})
	l.step("restore a snapshot", func(*testing.T) {
		l.run("freehold create etcd-snapshot manual -t lab --wait")
		app.runOn(controlPlane, "kubectl delete pod records-0") // The snapshot's attachment is now out of date.
		app.untilWritten()
		l.run("freehold restore tenant lab --snapshot manual --force --wait --timeout %s", waitTimeout)
		l.expectRunning(status(controlPlane, "publicIPv4"), "freehold-csi")
		app.finish()
	})
	l.step("delete", func(*testing.T) {
		l.run("freehold delete tenant lab --timeout %s", waitTimeout)
		l.expect("^$", "freehold get vms -o name; freehold get reserved-addresses -o name")
		l.until(`left=$(freehold get load-balancers -o name) && test -z "$left"`)
		l.expect("tenant lab was deleted", "freehold get volume %s -o yaml", app.volume)
		l.run("freehold delete volume %s", app.volume)
	})
}

// writeTenantOnVMs converts tenant.yaml to the class atlas and the default CNI, without workers.
func (l *lab) writeTenantOnVMs(name string) {
	text := strings.NewReplacer(
		"providerClass: metal", "providerClass: atlas",
		"  count: 1\n  providerClass: metal\n  machines:", "  count: 0\n  providerClass: atlas\n  providerConfig: {image: talos, cpuMillicores: 1000, memoryMiB: 2048, diskMiB: 8192}\n#",
		"{addresses: [10.77.0.11]}", "{image: talos, cpuMillicores: 2000, memoryMiB: 3072, diskMiB: 8192}",
		"  machines:", "#", "  controlPlaneVIP:", "#", "  plugins:", "#",
		",-statefulset,-attachdetach", "",
	).Replace(l.run("cat tenant.yaml"))
	pathtest.Must(l.t, os.WriteFile(l.path(name), []byte(text), 0o600))
}
