// Package hosts manages the hosts of a region: their join tokens and certificates, the server's
// connections to them, and the sync that configures their mesh and collects their status.
package hosts

import (
	"context"
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

const readyCondition = `.status.conditions[?(@.type=="Ready")]`

var hostInfo = &resource.Info{
	Kind: "Host", Singular: "host", Plural: "hosts",
	Description: "A host runs metald and the VMs that the server places on it. It is created by `metald join`.",
	Loss:        "it has to join again before it can run VMs",
	Storage:     atlas.Hosts.Kind,
	Manifests: meta.ManifestRules{
		Exported: true, Order: -4, LocalFields: []string{"unschedulable", "drain", "allowReboot"},
		Resets: map[string]any{"unschedulable": false, "drain": false, "allowReboot": false},
	},
	Verbs:         []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
	WriteRole:     rest.Admin,
	NoFinalizers:  true,
	ManagedLabels: []string{atlasv1.LabelHost},
	DeleteFlags:   map[string]string{resource.FlagForce: "Remove the host even if it has VMs, volumes or load balancers. The VMs and volumes become Lost, and nothing is stopped."},
	Conditions: []string{
		atlasv1.ConditionDrained, atlasv1.ConditionMeshConnected, atlasv1.ConditionSpaceReclaimed, atlasv1.ConditionFenced,
		atlasv1.ConditionCertificateRenewed, meta.ConditionVersionSkew,
	},
	Health: summary.Rules{
		reasonUnreachable: meta.HealthFailing, reasonUntrusted: meta.HealthFailing,
		reasonSyncFailed: meta.HealthFailing, reasonMeshKeyChanged: meta.HealthFailing,
		atlas.ReasonHostDegraded: meta.HealthFailing, meta.ConditionVersionSkew: meta.HealthWarning,
	},
	Columns: []meta.Column{
		{Name: "READY", JSONPath: "{" + readyCondition + ".status}"},
		{Name: "CORDONED", JSONPath: "{.spec.unschedulable}", Format: meta.FormatBool},
		{Name: "DRAIN", JSONPath: "{.spec.drain}", Format: meta.FormatBool},
		{Name: "ADDRESS", JSONPath: "{.status.registration.address}"},
		{Name: "VMS", JSONPath: "{.status.allocated.virtualMachines}", Default: "0"},
		{Name: "MEMORY-MIB", JSONPath: "{.status.capacity.memoryMiB}"},
		{Name: "MEMORY-USED", JSONPath: "{.status.allocated.memoryMiB}", Default: "0"},
		{Name: "DISK-MIB", JSONPath: "{.status.capacity.diskMiB}"},
		{Name: "DISK-USED", JSONPath: "{.status.allocated.diskMiB}", Default: "0"},
		{Name: "MILLICORES", JSONPath: "{.status.capacity.cpuMillicores}", Wide: true},
		{Name: "CPU-USED", JSONPath: "{.status.allocated.cpuMillicores}", Default: "0", Wide: true},
		{Name: "REASON", JSONPath: "{" + readyCondition + ".reason}", Wide: true},
		{Name: "VERSION", JSONPath: "{.status.versions.metald}", Wide: true},
		{Name: "UNKNOWN-VMS", JSONPath: "{.status.unknownVMs[*].id}", Wide: true},
	},
}

// Definition defines the Host kind.
func Definition() resource.Kind {
	return &resource.Definition[atlasv1.HostSpec, atlasv1.HostStatus]{
		Info:         hostInfo,
		Default:      expireApproval,
		Summarize:    summarize,
		BeforeDelete: beforeDelete,
		Consequences: drainConsequences,
		Export: func(_ store.Reader, h *atlas.Host, e *resource.Export) error {
			if h.Spec.Unschedulable && !h.Spec.Drain {
				e.Spec["unschedulable"] = true // unlike a drain, a cordon may be meant to last
			}
			e.Incomplete = "on another server, the host must join first; see 'freehold create host-token', and then apply the manifest again"
			return nil
		},
		// Placement reads the spec, so a change is in effect once it is stored.
		Derive: func(h *atlasv1.Host) { h.Status.ObservedGeneration = h.Metadata.Generation },
	}
}

// expireApproval keeps the permission to reboot VMs from carrying over to a later drain.
func expireApproval(_ context.Context, c *resource.Change[atlasv1.HostSpec, atlasv1.HostStatus]) error {
	if !c.New.Spec.Drain {
		c.New.Spec.AllowReboot = false
	}
	return nil
}

// drainConsequences lists the VMs that a change lets a drain reboot. Only an attempt shows whether a VM
// can move live. Those that have an owner wait instead.
func drainConsequences(c *resource.Change[atlasv1.HostSpec, atlasv1.HostStatus]) (list []meta.Consequence, _ error) {
	if c.IsDelete() || c.Old.Spec.AllowReboot || !c.New.Spec.AllowReboot {
		return nil, nil
	}
	vms, err := atlas.FindVMs(c.Tx, atlas.ByHost, c.Name)
	if err != nil {
		return nil, fmt.Errorf("list the VMs of host %s: %w", c.Name, err)
	}
	for _, vm := range vms {
		if vm.Spec.Power != atlasv1.PowerStopped && vm.Labels[atlasv1.LabelOwner] == "" {
			list = append(list, meta.Consequence{Effect: meta.EffectReboot, Kind: "VirtualMachine", Name: vm.Name, Message: "only if it cannot move live"})
		}
	}
	return list, nil
}

func beforeDelete(_ context.Context, c *resource.Change[atlasv1.HostSpec, atlasv1.HostStatus]) error {
	if !c.Flags[resource.FlagForce] {
		vms, err := atlas.FindVMs(c.Tx, atlas.ByHost, c.Name)
		if err != nil {
			return err
		}
		var names []string
		for _, vm := range vms {
			names = append(names, vm.Name)
		}
		users := atlas.Users("VirtualMachine", names...)
		for _, vm := range c.Old.Status.UnknownVMs {
			// The parent keeps it from being mistaken for a known VM of the same name.
			users = append(users, meta.ObjectReference{Kind: "VirtualMachine", Parent: c.Name, Name: vm.ID})
			names = append(names, vm.ID+" (unknown)")
		}
		if len(names) > 0 {
			return rest.InUse(users, "host %q has virtual machines: %s; drain it or delete them first, or use force if it is dead",
				c.Name, atlas.Abbreviate(names, 10))
		}
		if err := checkNoVolumes(c.Tx, c.Old); err != nil {
			return err
		}
	}
	if err := checkBalancers(c); err != nil {
		return err
	}
	hasVMs := c.Old.Status.Allocated.VirtualMachines > 0 || len(c.Old.Status.UnknownVMs) > 0
	if c.Flags[resource.FlagForce] && hasVMs {
		c.Warnings = append(c.Warnings, fmt.Sprintf(
			"the VMs of host %s are not stopped; power it off before you delete or restore them, or two guests can have the same addresses", c.Name))
	}
	return deregister(c.Tx, c.Old)
}

// checkBalancers refuses the deletion of a host with load balancers, or warns if it is forced. Such a host may
// keep answering for their addresses after it has left the mesh, so that no other host can take them.
func checkBalancers(c *resource.Change[atlasv1.HostSpec, atlasv1.HostStatus]) error {
	balancers, err := atlas.FindLoadBalancers(c.Tx, atlas.ByHost, c.Name)
	if err != nil {
		return err
	}
	unknown := c.Old.Status.UnknownLoadBalancers
	switch {
	case len(balancers)+len(unknown) == 0:
		return nil
	case c.Flags[resource.FlagForce]:
		c.Warnings = append(c.Warnings, fmt.Sprintf(
			"host %s has load balancers; power it off, or it may keep other hosts from taking their addresses", c.Name))
		return nil
	case len(unknown) > 0:
		return rest.Conflict("host %q has the load balancer %s: %s; use force if the host is dead",
			c.Name, unknown[0].ID, atlas.DescribeUnknownBalancer(unknown[0]))
	}
	var names []string
	for _, lb := range balancers {
		names = append(names, lb.Name)
	}
	return rest.InUse(atlas.Users(atlas.LoadBalancerKind, names...),
		"host %q has load balancers: %s; drain it first, or power it off and use force", c.Name, atlas.Abbreviate(names, 10))
}

func checkNoVolumes(r store.Reader, host *atlas.Host) error {
	volumes, err := atlas.FindVolumes(r, atlas.ByHost, host.Name)
	if err != nil {
		return err
	}
	var names []string
	for _, v := range volumes {
		names = append(names, v.Name)
	}
	users := atlas.Users("Volume", names...)
	for _, v := range host.Status.UnknownVolumes {
		users = append(users, atlas.UnknownVolumeReference(host.Name, v.ID))
		names = append(names, v.ID+" (unknown)")
	}
	if len(names) == 0 {
		return nil
	}
	return rest.InUse(users, "host %q has volumes: %s; drain it or delete them first, or use force if it is dead", host.Name, atlas.Abbreviate(names, 10))
}

// deregister releases what a host has claimed, and records its removal.
func deregister(tx store.Tx, host *atlas.Host) error {
	if err := release(tx, host.Status.Registration); err != nil {
		return err
	}
	if err := reserveName(tx, host); err != nil {
		return err
	}
	return recordRemoval(tx, host.Name, nowAfter(host.Status.RegisteredAt))
}

func summarize(h *atlasv1.Host, s *meta.Summary) {
	s.Address = h.Status.Registration.Address.String()
	fenced := meta.FindCondition(h.Status.Conditions, atlasv1.ConditionFenced)
	if fenced != nil && fenced.Reason != atlas.ReasonFenceChecking {
		// The fence explains why the host is not Ready, and what it takes to get it back.
		s.Health = meta.HealthFailing
		if fenced.Reason == atlas.ReasonFenceLifting {
			s.Health = meta.HealthWarning
		}
		s.Reason = atlasv1.ConditionFenced
		s.Message = fenced.Message
		s.Since = fenced.LastTransitionTime
	}
	if renewed := meta.FindCondition(h.Status.Conditions, atlasv1.ConditionCertificateRenewed); renewed != nil {
		summary.Raise(s, meta.HealthWarning, *renewed)
	}
	if mesh := meta.FindCondition(h.Status.Conditions, atlasv1.ConditionMeshConnected); mesh != nil {
		summary.Raise(s, meta.HealthWarning, *mesh)
	}
	if space := meta.FindCondition(h.Status.Conditions, atlasv1.ConditionSpaceReclaimed); space != nil {
		summary.Raise(s, meta.HealthWarning, *space)
	}
	if n := len(h.Status.UnknownVMs); n > 0 {
		message := fmt.Sprintf("the server has no record of %d of the host's VMs", n)
		summary.Raise(s, meta.HealthWarning, meta.Condition{Reason: "UnknownVMs", Message: message, LastTransitionTime: s.Since})
	}
	switch drained := meta.FindCondition(h.Status.Conditions, atlasv1.ConditionDrained); {
	case drained != nil && drained.Status != meta.ConditionTrue:
		health := meta.HealthProgressing
		if drained.Reason == atlasv1.ReasonDrainWaiting {
			health = meta.HealthWarning
		}
		summary.Raise(s, health, meta.Condition{Reason: "Draining", Message: drained.Message, LastTransitionTime: drained.LastTransitionTime})
	case s.Health != meta.HealthHealthy:
	case drained != nil:
		s.Health = meta.HealthIdle
		s.Reason = atlasv1.ConditionDrained
		s.Since = drained.LastTransitionTime
	case h.Spec.Unschedulable:
		s.Reason = "Cordoned"
	}
}
