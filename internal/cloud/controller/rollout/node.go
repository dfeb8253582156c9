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
	talos      string // the version that changeTalos installs
	kubernetes bool   // the Kubernetes version changes
	downgrade  bool   // that version is lowered
	kubelet    string // the running kubelet version, which changeAPIServer keeps
	apiServer  string // the desired API server version
}

func (c change) isUpgrade() bool { return c.kind == changeTalos || c.kubernetes }

// matches reports whether step, which may be nil, was started for c.
func (c change) matches(step *cluster.Step) bool {
	return step != nil && c.kind == step.Kind && c.target == step.Target
}

// nextChange compares an observation of n with its desired configuration. Talos is upgraded first,
// because an older release may reject the new configuration. For the same reason, a downgrade to an
// earlier minor version comes last.
//
// API servers precede kubelets, because no kubelet may be newer than any API server. While an
// upgrade has left n unhealthy, the API server remains its next change. Otherwise the retry would
// upgrade its kubelet ahead of the other API servers.
//
// A Kubernetes downgrade changes both at once, because the newer kubelet may be what made n unhealthy.
// It stays within a minor version, where the order does not matter.
func (n *node) nextChange(has machineapi.Observation) change {
	if has.ConfigDigest == "" || has.TalosVersion == "" {
		return change{} // not observed yet
	}
	want := n.desired.For(n.machine, has.TalosVersion)
	configured := has.ConfigDigest == want.Digest
	schematic := want.Install.NextSchematic(has.Schematic, want.Adopted)
	next := change{
		kind: changeConfig, target: want.Digest, kubernetes: has.KubernetesVersion != talos.VersionOf(want.Images.Kubelet),
		kubelet: has.KubernetesVersion, apiServer: talos.VersionOf(want.Images.APIServer),
	}
	next.downgrade = talos.Older(talos.VersionOf(want.Images.Kubelet), has.KubernetesVersion)
	apiServerFirst := n.controlPlane && next.kubernetes && !next.downgrade
	switch {
	case want.NeedsUpgrade(has.TalosVersion) && (configured || !talos.OlderMinor(want.TalosVersion, has.TalosVersion)):
		return upgradeTo(want.TalosVersion, schematic)
	case schematic != "" && !want.NeedsUpgrade(has.TalosVersion):
		return upgradeTo(has.TalosVersion, schematic)
	case configured:
		return change{}
	case apiServerFirst && (has.APIServerVersion != next.apiServer || n.unhealthyInUpgrade()):
		next.kind = changeAPIServer
	}
	return next
}

// upgradeTo returns the change to a Talos version and, unless it is empty, to another schematic.
func upgradeTo(version, schematic string) change {
	target := version
	if schematic != "" {
		target += withSchematic + schematic
	}
	return change{kind: changeTalos, target: target, talos: version}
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
	force              bool   // an upgrade must skip Talos's own check of etcd
	bootID             string

	needs    change
	step     *cluster.Step        // the change in progress, or nil
	response cloudv1.HaltResponse // the user's response to the failure of that step
	blocker  string               // why it may not be disrupted or drained now, or ""
	hold     *cluster.Hold        // set if its next change would cut off the endpoint
	pairWait string               // why it may not be rebooted as one of only two etcd members, or ""
	drains   bool                 // its next change has to wait for a drain
	planErr  error                // from asking the machine whether that change needs a reboot
}

// nextConfig returns the configuration of n's next change. It contains secrets.
func (n *node) nextConfig() ([]byte, error) {
	config, err := n.desired.GenerateFor(n.machine)
	if err != nil || n.needs.kind != changeAPIServer {
		return config, err
	}
	return talos.WithClientsAt(config, n.needs.kubelet)
}

// pending reports whether the rollout has anything to do or to wait for on n.
func (n *node) pending() bool {
	status := n.machine.Status
	if n.step != nil || status.Stage == cloudv1.StageUpdating {
		return true
	}
	return n.reachable && (n.needs.kind != "" || status.ConfigDigest == "")
}

// needsStep reports whether n still needs the change that its step was started for.
func (n *node) needsStep() bool { return n.needs.matches(n.step) }

// unhealthyInUpgrade reports whether n is unhealthy and its step upgrades Talos or the API server.
func (n *node) unhealthyInUpgrade() bool {
	return !n.healthy && n.step != nil && n.step.Kind != changeConfig
}

// failed reports whether n's step has failed and has not been superseded by a spec change.
func (n *node) failed() bool {
	return n.step != nil && n.step.Error != "" && (n.needs.kind == "" || n.needsStep())
}

func (n *node) rebooted() bool { return n.bootID != "" && n.bootID != n.step.BootID }

// awaitsNode reports whether n has a step that completes only when its Node shows the result.
func (n *node) awaitsNode() bool { return n.step != nil && (n.step.AwaitsNode || n.rebooted()) }

// changesNodeVersion reports whether n's next change will give its Node another kubelet version. After
// an unfinished upgrade it may not, because a revert returns to the version that the Node still shows.
func (n *node) changesNodeVersion() bool {
	return n.needs.kind == changeConfig && n.needs.kubernetes && !n.awaitsNode()
}

// overridden reports whether the user has let the rollout go on despite the failure of n's step.
func (n *node) overridden() bool { return n.response == cloudv1.ResponseOverride }

// occupied reports whether n has a step that the rollout waits for.
func (n *node) occupied() bool { return n.step != nil && !n.overridden() }

// stopsRollout reports whether a change of n has failed and n has not completed one since. No edit of
// the spec alters that, because an edit need not be a repair.
func (n *node) stopsRollout() bool { return n.occupied() && (n.step.Error != "" || n.step.Repair) }

// broken reports whether n stops the rollout and is out of service.
func (n *node) broken() bool { return n.stopsRollout() && !n.healthy }

// cutOff reports whether Kubernetes does not hear from n. It is unhealthy then, but its pods may still serve.
func (n *node) cutOff() bool { return n.machine.Status.NodeUnreachable }

// inService reports whether changing n would take a working machine out of service.
func (n *node) inService() bool { return n.healthy && !n.step.Active() }

// drainBlocked reports whether n's step waits for a drain that has halted.
func (n *node) drainBlocked() bool {
	d := n.machine.Status.Drain
	return n.draining() && d.In(cloudv1.DrainEvicting) && d.Blocked != ""
}

// delivered reports whether the change of n's step is known or likely to have reached the machine.
// If the response to an upgrade was lost, a reboot shows that it was attempted. A reboot during the
// drain does not, because nothing has been sent yet.
func (n *node) delivered() bool {
	return !n.step.Sent.IsZero() || (n.step.Kind == changeTalos && !n.step.Draining && n.rebooted())
}
