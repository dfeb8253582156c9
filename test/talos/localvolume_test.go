//go:build integration && soak

//soak:part talos-local-volumes

package talos

import (
	"net"
	"os"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// TestLocalVolumes keeps a volume on the only control plane, whose EPHEMERAL partition a restore wipes.
func TestLocalVolumes(t *testing.T) {
	const address = "10.77.0.11"
	l := startLab(t)
	l.startServer()
	pathtest.Must(t, os.CopyFS(l.dir, os.DirFS("testdata")))
	// A second registry has the plugin's images, which extend the lab's pause image.
	l.run(`mkdir -p layer images/{busybox,local-path-provisioner,pause}
		tar -C layer -xf %q/images/pause/any.tar
		for name in sh mkdir rm; do ln -sf busybox layer/usr/bin/$name; done
		for name in busybox pause; do tar -C layer -cf images/$name/any.tar .; done
		install -m 755 %q layer/usr/bin
		tar -C layer -cf images/local-path-provisioner/any.tar .`, l.images, proctest.Tool(t, "local-path-provisioner"))
	serveRegistry(t, net.JoinHostPort(hostAddress, "5001"), l.path("images"))
	m := l.addMachine("control-plane", 11, 2, "scsi-hd")

	// The pod appends the boot ID to a file, and prints that file.
	var boots []string
	checkJournal := func() {
		boots = append(boots, l.bootID(address))
		l.until("kubectl logs deployment/journal | grep %s", boots[len(boots)-1])
		for _, boot := range boots {
			l.expect(boot, "kubectl logs deployment/journal")
		}
	}
	l.step("install", func(*testing.T) {
		l.until("freehold discover %s && test $(freehold get machines -o name | wc -l) = 1", network)
		// This takes the tenant and its control plane from tenant.yaml.
		l.run(`awk '/^---/ && ++n == 2 {exit} 1' tenant.yaml |
			sed 's|^  plugins: .*|  plugins: {cni: {type: none}, csi: {type: local-path}}\n  addons: [{name: cni, manifestFile: cni.yaml}]|' |
			cat - local-volume-patch.yaml >local.yaml`)
		l.run("freehold apply -f local.yaml")
		l.untilReady()
		l.run("freehold kubeconfig lab --file kubeconfig && freehold talosconfig lab --file talosconfig")
		l.expect("encryptionProvider: luks2", "talosctl -n %s get volumestatus u-freehold-local -o yaml", address)
		l.run("kubectl apply -f journal.yaml")
		checkJournal()
		l.expect("data/boots", "talosctl -n %s list -r /var/mnt/freehold-local", address)
		l.run("freehold create etcd-snapshot manual -t lab --wait")
	})
	l.step("reboot", func(*testing.T) {
		l.run("freehold restart machine %s --wait --timeout %s", m.object(), waitTimeout)
		l.untilReady()
		checkJournal()
	})
	l.step("restore a snapshot", func(*testing.T) {
		l.run("freehold restore tenant lab --snapshot manual --force --wait --timeout %s", waitTimeout)
		l.untilReady()
		checkJournal()
	})
	l.step("delete", func(*testing.T) {
		l.run("freehold delete tenant lab --timeout %s", waitTimeout)
		l.run("freehold wait machine %s --for=maintenance --timeout 2m", m.object())
		m.powerOff()
		l.expect("^0$", `tr -d "\0" <%s.raw | grep -acF '"keyslots":{"' || true`, m.name) // No LUKS header is left.
	})
}
