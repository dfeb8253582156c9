package cloud

import (
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
)

// CheckNodeGroupDeletion returns [ErrRefused] if deleting g would leave workers or a protected tenant
// without a control plane. others are the tenant's other node groups, and workers is its number of
// worker machines.
func CheckNodeGroupDeletion(g *NodeGroup, tenant *Tenant, others []*NodeGroup, workers int) error {
	if tenant.Deleting() || g.Deleting() || GroupRole(g) != cloudv1.RoleControlPlane {
		return nil
	}
	var workerGroup string
	for _, o := range others {
		switch {
		case GroupRole(o) == cloudv1.RoleControlPlane && !o.Deleting():
			return nil
		case GroupRole(o) == cloudv1.RoleWorker:
			_, workerGroup = SplitName(o.Name)
		}
	}
	_, name := SplitName(g.Name)
	switch {
	case meta.Protected(tenant.Annotations):
		return Refusedf("%q is the last control-plane node group of tenant %q, which is protected; to proceed, remove the tenant's annotation %s",
			name, tenant.Name, meta.AnnotationProtected)
	case workerGroup != "":
		return Refusedf("%q is the last control-plane node group of tenant %q, and worker node group %q depends on it; "+
			"delete the workers first, or delete the tenant",
			name, tenant.Name, workerGroup)
	case workers > 0:
		return Refusedf("%q is the last control-plane node group of tenant %q, and %d of its workers are still being removed; "+
			"wait for them, or delete the tenant",
			name, tenant.Name, workers)
	}
	return nil
}

// CheckMachineDeletion returns [ErrRefused] if m is the last control-plane machine of a tenant that
// is not being deleted, because the etcd data would be lost. siblings are the tenant's machines.
func CheckMachineDeletion(m *Machine, tenant *Tenant, siblings []*Machine) error {
	if tenant == nil || tenant.Deleting() || m.Deleting() || cloudv1.Role(m.Labels[cloudv1.LabelRole]) != cloudv1.RoleControlPlane {
		return nil
	}
	// A machine that died before it ran etcd has no data to lose, and force does not wipe it.
	if m.Annotations[cloudv1.AnnotationForceDelete] == "true" && m.Status.DisconnectedAt != nil && m.Status.EtcdMemberID == "" {
		return nil
	}
	for _, s := range siblings {
		if s.Name != m.Name && !s.Deleting() && cloudv1.Role(s.Labels[cloudv1.LabelRole]) == cloudv1.RoleControlPlane {
			return nil
		}
	}
	return Refusedf("machine %s is the only control-plane machine of tenant %q, so deleting it would lose the cluster's data; "+
		"scale the node group up first, or delete the tenant; if the machine is lost, first %s",
		DisplayName(m), tenant.Name, RestoreRemedy(tenant.Name))
}

// KeepsCluster reports whether t was deleted with the request to leave its cluster running.
func KeepsCluster(t *Tenant) bool {
	return t.Deleting() && t.Annotations[cloudv1.AnnotationKeepCluster] == "true"
}
