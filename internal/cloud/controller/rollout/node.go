package rollout

import (
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// Kinds of change. They are stored in the rollout record.
const (
	changeTalos     = "talos"      // the Talos version
	changeAPIServer = "api-server" // the API server, but not the kubelet, controller manager or scheduler
	changeConfig    = "config"     // the entire machine configuration
)

// withSchematic separates the version from a new schematic in the target of a changeTalos.
const withSchematic = " with schematic "

var changeOrder = []string{changeTalos, changeAPIServer, changeConfig}

// change is one modification of a machine. The zero value means that the machine is up to date.
type change struct {
	kind       string
	target     string // the resulting version or configuration digest
	kubernetes bool   // the Kubernetes version changes
	kubelet    string // the running version, which changeAPIServer keeps
	apiServer  string // the desired version
}

func (c change) isUpgrade() bool { return c.kind == changeTalos || c.kubernetes }

// nextChange compares a machine with its desired configuration. Talos is upgraded first, because an
// older release may reject the new configuration; for the same reason a minor downgrade comes last.
// API servers precede kubelets, because no kubelet may be newer than any API server.
func nextChange(want access.Desired, controlPlane bool, has machineapi.Observation) change {
	if has.ConfigDigest == "" || has.TalosVersion == "" {
		return change{} // not observed yet
	}
	configured := has.ConfigDigest == want.Digest
	schematic := want.Install.NextSchematic(has.Schematic, want.Adopted)
	next := change{
		kind: changeConfig, target: want.Digest, kubernetes: has.KubernetesVersion != talos.VersionOf(want.Images.Kubelet),
		kubelet: has.KubernetesVersion, apiServer: talos.VersionOf(want.Images.APIServer),
	}
	switch {
	case want.NeedsUpgrade(has.TalosVersion) && (configured || !talos.OlderMinor(want.TalosVersion, has.TalosVersion)):
		return upgradeTo(want.TalosVersion, schematic)
	case schematic != "" && !want.NeedsUpgrade(has.TalosVersion):
		return upgradeTo(has.TalosVersion, schematic)
	case configured:
		return change{}
	case controlPlane && next.kubernetes && has.APIServerVersion != next.apiServer:
		next.kind = changeAPIServer
	}
	return next
}

// upgradeTo returns the change to a Talos version and, unless it is empty, to another schematic.
func upgradeTo(version, schematic string) change {
	if schematic != "" {
		version += withSchematic + schematic
	}
	return change{kind: changeTalos, target: version}
}

// node is a running machine as the rollout sees it.
type node struct {
	machine      *cloud.Machine
	slot, group  string
	controlPlane bool
	desired      access.Desired

	reachable, healthy bool
	problem            string // why it is unhealthy
	serving            bool   // its own API server is ready
	force              bool   // Talos would refuse an upgrade for the sake of etcd's quorum
	bootID             string

	needs   change
	step    *cluster.Step // the change in progress, or nil
	blocker string        // from disruption.Blocker
	drains  bool          // its next change has to wait for a drain
	planErr error         // why it is unknown whether that change reboots
}

// pending reports whether the rollout has anything to do or to wait for on n.
func (n *node) pending() bool {
	status := n.machine.Status
	return n.step != nil || status.Stage == cloudv1.StageUpdating || n.reachable && (n.needs.kind != "" || status.ConfigDigest == "")
}

// needsStep reports whether n still needs the change that its step was started for.
func (n *node) needsStep() bool {
	return n.step != nil && n.needs.kind == n.step.Kind && n.needs.target == n.step.Target
}

// holdKubelet makes the API server the next change again while an upgrade has left n unhealthy. A
// retry would otherwise upgrade the kubelet, ahead of the other API servers.
func (n *node) holdKubelet() {
	upgrading := n.step != nil && n.step.Kind != changeConfig
	if n.controlPlane && upgrading && !n.healthy && n.needs.kind == changeConfig && n.needs.kubernetes {
		n.needs.kind = changeAPIServer
	}
}

// failed reports whether n's step has failed and has not been superseded by a spec change.
func (n *node) failed() bool {
	return n.step != nil && n.step.Error != "" && (n.needs.kind == "" || n.needsStep())
}

func (n *node) rebooted() bool { return n.bootID != "" && n.bootID != n.step.BootID }

// unavailable reports whether a worker counts against maxUnavailable. One that is unreachable for
// unrelated reasons does not, because it could block the rollout forever.
func (n *node) unavailable() bool { return n.step != nil || n.reachable && !n.healthy }
