package cloud

import (
	"cmp"
	"fmt"

	"k8s.io/apimachinery/pkg/util/version"
)

// A contract is the minor Talos version, such as "1.11", whose defaults a configuration is generated
// with. It survives upgrades, because later defaults can conflict with patches or change a running
// cluster. It is stored in the status when the version first changes; until then, the spec implies it.

// minorOf returns the contract of a Talos version, or "" if the version is empty or invalid.
func minorOf(talosVersion string) string {
	v, err := version.ParseGeneric(talosVersion)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%d.%d", v.Major(), v.Minor())
}

func tenantContract(t *Tenant) string {
	return cmp.Or(t.Status.ConfigContract, minorOf(t.Spec.TalosVersion))
}

func groupContract(t *Tenant, g *NodeGroup) string {
	return cmp.Or(g.Status.ConfigContract, minorOf(g.Spec.TalosVersion), tenantContract(t))
}

// OlderContract returns the contract of g's machines if it is older than their Talos version, or
// else "". A contract that is newer than the version, as after a downgrade, is ignored.
func OlderContract(t *Tenant, g *NodeGroup) string {
	contract := groupContract(t, g)
	kept, errKept := version.ParseGeneric(contract)
	current, err := version.ParseGeneric(minorOf(cmp.Or(g.Spec.TalosVersion, t.Spec.TalosVersion)))
	if errKept != nil || err != nil || !kept.LessThan(current) {
		return ""
	}
	return contract
}

// KeepTenantContract carries the contract over from old to t if the update changes the minor version.
func KeepTenantContract(t, old *Tenant) {
	if minorOf(t.Spec.TalosVersion) != minorOf(old.Spec.TalosVersion) {
		t.Status.ConfigContract = tenantContract(old)
	}
}

// KeepGroupContract carries the contract over from old to g if the update changes the Talos version.
// A new group (old is nil) with its own version gets the tenant's contract, if that is older.
func KeepGroupContract(t *Tenant, g, old *NodeGroup) {
	switch {
	case old == nil && g.Spec.TalosVersion != "":
		// OlderContract reads the candidate contract from g's status.
		g.Status.ConfigContract = tenantContract(t)
		g.Status.ConfigContract = OlderContract(t, g)
	case old != nil && g.Spec.TalosVersion != old.Spec.TalosVersion:
		g.Status.ConfigContract = groupContract(t, old)
	}
}
