package talos

import (
	"cmp"
	"path"
	"slices"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/constants"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

const (
	allowScheduling = `{"cluster":{"allowSchedulingOnControlPlanes":true}}`
	// Talos gives control-plane Nodes a label that excludes them from load balancers, even if they run pods.
	addExclusion = `{"machine":{"nodeLabels":{"` + constants.LabelExcludeFromExternalLB + `":""}}}`
	// Its comment distinguishes this patch from a user's.
	dropExclusion = `{"machine":{"nodeLabels":{"` + constants.LabelExcludeFromExternalLB + `":{"$patch":"delete"}}}} # added by Freehold`
)

// schedulingPatches returns the last patches of a control plane. They let it run pods if the tenant needs
// that, and serve load balancers if it runs pods. They override nothing that a patch of in sets.
func schedulingPatches(in ConfigInput, scheduling cloudv1.Scheduling) (patches []string) {
	allowed := patchedScheduling(in)
	if allowed == nil && scheduling == cloudv1.SchedulingAll {
		allowed = new(true)
		patches = append(patches, allowScheduling)
	}
	contract, err := parseContract(cmp.Or(in.Contract, in.TalosVersion))
	excluded := err == nil && contract.AddExcludeFromExternalLoadBalancer()
	if excluded && allowed != nil && *allowed && !patchesExclusion(in) {
		patches = append(patches, dropExclusion)
	}
	return patches
}

// patchedScheduling returns whether the patches of in allow pods on the control plane, or nil if they do not say.
func patchedScheduling(in ConfigInput) *bool {
	if !mentions(in.Patches, "allowSchedulingOn") {
		return nil
	}
	cfg, err := preview(in, nil)
	if err != nil || cfg.RawV1Alpha1() == nil || cfg.RawV1Alpha1().ClusterConfig == nil {
		return nil // Generating the configuration reports it.
	}
	c := cfg.RawV1Alpha1().ClusterConfig
	return cmp.Or(c.AllowSchedulingOnControlPlanes, c.AllowSchedulingOnMasters) //nolint:staticcheck // Talos still honors it.
}

// patchesExclusion reports whether the patches of in set or remove the label that excludes a Node from load balancers.
func patchesExclusion(in ConfigInput) bool {
	if !mentions(in.Patches, "nodeLabels") {
		return false
	}
	// Renaming the label in the patches reveals one that sets it to its default value. One that deletes it fails.
	const renamed = "patched"
	prefix, name := path.Split(constants.LabelExcludeFromExternalLB)
	in.Patches = slices.Clone(in.Patches)
	for i, patch := range in.Patches {
		in.Patches[i] = strings.ReplaceAll(patch, name, renamed)
	}
	cfg, err := preview(in, nil)
	if err != nil {
		return true
	}
	_, set := cfg.Machine().NodeLabels()[prefix+renamed]
	_, kept := cfg.Machine().NodeLabels()[prefix+name]
	return set || !kept
}

// withScheduling returns the patches of one machine of the node group that in describes, together with
// those that decide anew whether it serves load balancers.
func withScheduling(in ConfigInput, own []string) []string {
	relevant := mentions(own, "nodeLabels") || mentions(own, "allowSchedulingOn")
	if in.Role != cloudv1.RoleControlPlane || !relevant {
		return own
	}
	var undo []string
	if i := slices.Index(in.Patches, dropExclusion); i >= 0 {
		// The machine's patches were validated with the label, and may fail without it.
		in.Patches = slices.Concat(in.Patches[:i], in.Patches[i+1:])
		undo = []string{addExclusion}
	}
	in.Patches = slices.Concat(in.Patches, own)
	return slices.Concat(undo, own, schedulingPatches(in, cloudv1.SchedulingWorkers))
}

// SchedulesOnControlPlanes reports whether a YAML machine configuration lets the control plane run pods.
func SchedulesOnControlPlanes(text []byte) (bool, error) {
	cfg, err := load(text)
	if err != nil {
		return false, err
	}
	return cfg.Cluster().ScheduleOnControlPlanes(), nil
}
