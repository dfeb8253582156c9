package talosim

import (
	"regexp"
	"slices"

	"github.com/siderolabs/talos/pkg/machinery/constants"

	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// noCNIMessage is what a kubelet reports until a CNI is installed.
const noCNIMessage = "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady " +
	"message:Network plugin returns error: cni plugin not initialized"

var cniName = regexp.MustCompile(`cni|flannel|cilium|calico|kube-router`)

// hasCNI reports whether a control plane's config installs a CNI, or a DaemonSet is named after one.
func (c *cluster) hasCNI(views []view) bool {
	for _, v := range views {
		if !v.role.IsControlPlane() {
			continue
		}
		cfg, _ := v.session.config()
		if cfg.Cluster().Network().CNI().Name() != constants.NoneCNI || slices.ContainsFunc(cfg.Cluster().ExtraManifestURLs(), cniName.MatchString) {
			return true
		}
		for _, m := range cfg.Cluster().InlineManifests() {
			if cniName.MatchString(m.Name()) {
				return true
			}
		}
	}
	return slices.ContainsFunc(c.kube.List(kubeapi.DaemonSets, ""), func(o kubeapi.Object) bool { return cniName.MatchString(o.GetName()) })
}
