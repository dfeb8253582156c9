package storage

import (
	_ "embed"
	"strconv"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloudprovider"
)

//go:embed addon.yaml
var addonTemplate string

// minTalosVersion is the first to have its file system tools and their libraries in /usr.
const minTalosVersion = "1.10.0"

// Addons returns a function that lists the driver's add-on for each tenant that should have it.
func Addons(serverVersion string) func(*cluster.Snapshot) []cloudv1.Addon {
	driver := cloudv1.Addon{Name: cloudv1.CSINodePlugin, Namespace: "kube-system", Manifest: manifest(serverVersion)}
	return func(s *cluster.Snapshot) []cloudv1.Addon {
		if !cloudprovider.HasVMs(s.Groups) || s.Tenant.Spec.Plugins.CSI.Type != "" || talos.Older(s.Tenant.Spec.TalosVersion, minTalosVersion) {
			return nil
		}
		return []cloudv1.Addon{driver}
	}
}

// manifest returns the driver's Kubernetes objects for a version of the server.
func manifest(version string) string {
	return strings.Replace(addonTemplate, "$VERSION", strconv.Quote(version), 1)
}
