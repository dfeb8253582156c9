package cloud

import (
	"fmt"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// ClassAtlas is the provider class of the server's own VMs. Their management address is translated
// by the host, so it is on none of their interfaces.
const ClassAtlas = "atlas"

// VMNetwork returns the name of the routed network of a tenant's VMs.
func VMNetwork(tenantUID string) string { return "tenant-" + tenantUID }

// ControlPlaneOnVMs reports whether groups include a control plane, all of it of [ClassAtlas]. It ignores deleted groups.
func ControlPlaneOnVMs(groups []*NodeGroup) (found bool) {
	for _, g := range groups {
		if GroupRole(g) != cloudv1.RoleControlPlane || g.Deleting() {
			continue
		}
		if g.Spec.ProviderClass != ClassAtlas {
			return false
		}
		found = true
	}
	return found
}

// CertificatePatch returns the patch that adds an IP address to the certificates of a machine's
// Talos and Kubernetes APIs. Talos itself adds only the addresses of the machine's interfaces.
func CertificatePatch(role cloudv1.Role, address string) string {
	sans := fmt.Sprintf(`{"certSANs":[%q]}`, address)
	if role == cloudv1.RoleControlPlane {
		return `{"machine":` + sans + `,"cluster":{"apiServer":` + sans + `}}`
	}
	return `{"machine":` + sans + `}`
}
