//go:build integration && soak

//soak:part talos-local-volumes

package talos

import (
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// TestLocalVolumes keeps a volume on the only control plane, whose EPHEMERAL partition a restore wipes.
// It then serves a StatefulSet at a LAN address, as the homelab guide does.
func TestLocalVolumes(t *testing.T) {
	const (
		address = "10.77.0.11"
		cni     = "{name: cni, manifestFile: cni.yaml}"
		diary   = "{name: diary, manifestFile: diary.yaml}"
	)
	l := startLab(t)
	l.startServer()
	pathtest.Must(t, os.CopyFS(l.dir, os.DirFS("testdata")))
	l.publishImage("busybox")
	l.publishImage("local-path-provisioner", proctest.Tool(t, "local-path-provisioner"))
	l.publishImage("controller", proctest.Tool(t, "metallb-controller"))
	l.publishImage("speaker", proctest.Tool(t, "metallb-speaker"))
	l.publishRecordsImage()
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
			sed 's|^  plugins: .*|  plugins: {cni: {type: none}, csi: {type: local-path}}\n  addons: [%s, %s]|' |
			sed s/,-statefulset// | cat - local-volume-patch.yaml >local.yaml`, cni, diary)
		l.run("freehold apply -f local.yaml")
		l.untilReady()
		l.run("freehold kubeconfig lab --file kubeconfig && freehold talosconfig lab --file talosconfig")
		l.expect("encryptionProvider: luks2", "talosctl -n %s get volumestatus u-freehold-local -o yaml", address)
		l.run("kubectl apply -f journal.yaml")
		l.run(`kubectl patch deployment journal --patch "metadata: {ownerReferences: [{apiVersion: lab.test/v1, kind: Diary, name: boots, uid: '%s'}]}"`,
			l.run("kubectl get diary boots -o jsonpath={.metadata.uid}"))
		checkJournal()
		l.expect("data/boots", "talosctl -n %s list -r /var/mnt/freehold-local", address)
		l.run("freehold create etcd-snapshot manual -t lab --wait")
	})
	l.step("reboot", func(*testing.T) {
		l.run("freehold restart machine %s --wait --timeout %s", m.object(), waitTimeout)
		l.untilReady()
		checkJournal()
	})
	l.step("lose power", func(*testing.T) {
		bootID := l.bootID(address)
		m.powerOff()
		l.powerOn(m)
		l.until("freehold get machine %s -o jsonpath={.status.bootId} | grep -v %s", m.object(), bootID)
		l.untilReady()
		l.expectRunning(address, "local-path-provisioner", "cni", "journal")
		checkJournal()
	})
	l.step("restore a snapshot", func(*testing.T) {
		l.run("freehold restore tenant lab --snapshot manual --force --wait --timeout %s", waitTimeout)
		l.expectRunning(address, "local-path-provisioner", "cni", "journal")
		checkJournal()
	})
	l.step("install MetalLB", func(*testing.T) {
		tenant := strings.Replace(l.run("cat local.yaml"), "  addons: ["+cni+", "+diary+"]", l.homelabAddons()+"    - "+cni+"\n    - "+diary, 1)
		pathtest.Must(l.t, os.WriteFile(l.path("local.yaml"), []byte(tenant), 0o600))
		l.run("freehold apply -f local.yaml")
		l.untilReady()
		l.expect("10.77.0.5-10.77.0.9", "kubectl get ipaddresspool lan -n metallb-system")
	})
	l.step("serve at a LAN address", func(*testing.T) {
		l.run("grep -v hostNetwork statefulset.yaml | kubectl apply -f -")
		app := &statefulSet{lab: l}
		app.startClient()
		app.untilWritten()
		l.expect("lladdr 52:54:00:77:00:11", "ip neighbor show 10.77.0.5")
		l.run("kubectl delete pod records-0")
		app.untilWritten()
		app.finish()
	})
	l.step("delete", func(*testing.T) {
		l.run("freehold delete tenant lab --timeout %s", waitTimeout)
		l.run("freehold wait machine %s --for=maintenance --timeout 2m", m.object())
		m.powerOff()
		l.expect("^0$", `tr -d "\0" <%s.raw | grep -acF '"keyslots":{"' || true`, m.name) // No LUKS header is left.
	})
}

// homelabAddons returns the add-ons of the homelab guide, adapted to the lab, and serves MetalLB's chart.
func (l *lab) homelabAddons() string {
	l.run("%[1]q package %[2]q --destination charts && %[1]q repo index charts", proctest.Tool(l.t, "helm"), proctest.Tool(l.t, "metallb-chart"))
	repository := httptest.NewServer(http.FileServer(http.Dir(l.path("charts"))))
	l.root.Cleanup(repository.Close)
	guide, err := os.ReadFile("../../docs/how-to/build-a-homelab.md")
	pathtest.Must(l.t, err)
	block := regexp.MustCompile("(?s)```yaml\n(  addons:.*?)```").FindSubmatch(guide)
	if block == nil {
		l.t.Fatal("the homelab guide has no add-ons")
	}
	// The lab's images have no entry point, and a liveness probe could kill a pod that emulation slows down.
	return strings.NewReplacer(
		"https://metallb.github.io/metallb", repository.URL,
		"192.168.1.20-192.168.1.29", "10.77.0.5-10.77.0.9",
		"speaker: {", `controller: {command: metallb-controller, livenessProbe: {enabled: false}}
        speaker: {command: metallb-speaker, livenessProbe: {enabled: false}, `,
	).Replace(string(block[1]))
}
