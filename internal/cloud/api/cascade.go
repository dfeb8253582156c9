package api

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// removalOf describes what happens to m when it leaves tenant t.
func removalOf(t *cloud.Tenant, m *cloud.Machine) meta.Consequence {
	effect, outcome := meta.EffectWipe, "is reset, which erases its data"
	switch {
	case cloud.KeepsCluster(t):
		effect, outcome = meta.EffectAbandon, "is forgotten, and keeps running"
	case cluster.Provisioned(m):
		outcome = "is destroyed with its disk"
	case cluster.Forced(m):
		effect, outcome = meta.EffectDelete, "is forgotten without being reset"
	}
	return meta.Consequence{
		Effect: effect, Kind: "Machine", Parent: t.Name, Name: m.Name, DisplayName: cloud.DisplayName(m),
		Message: fmt.Sprintf("the machine at %s %s", cmp.Or(m.Spec.ManagementAddress, "an unknown address"), outcome),
	}
}

// machineConsequences describes the deletion of a machine that belongs to a tenant.
func machineConsequences(c *machineChange) ([]meta.Consequence, error) {
	if !c.IsDelete() || !cloud.Assigned(c.New) {
		return nil, nil
	}
	t, err := cloud.Tenants.Get(c.Tx, c.Parent)
	if err != nil {
		return nil, err
	}
	return []meta.Consequence{removalOf(t, c.New)}, nil
}

// cascadeToMachines lists the machines of deleted tenants and node groups.
func cascadeToMachines(r store.Reader, lost resource.Losses) (list []meta.Consequence, _ error) {
	for _, c := range lost {
		var query store.Query
		switch c.Kind {
		case "Tenant":
			query = store.Query{Index: "tenant", Value: c.Name}
		case "NodeGroup":
			query = store.Query{Index: "group", Value: cloud.SubName(c.Parent, c.Name)}
		default:
			continue
		}
		machines, _, err := cloud.Machines.List(r, query)
		if err != nil {
			return nil, err
		}
		t, err := cloud.Tenants.Get(r, cmp.Or(c.Parent, c.Name))
		if errors.Is(err, store.ErrNotFound) {
			continue // It had no finalizers, so there is no teardown.
		}
		if err != nil {
			return nil, err
		}
		for _, m := range machines {
			list = append(list, removalOf(t, m))
		}
	}
	return list, nil
}

// cascadeToPatches lists the config patches that target a machine that leaves its tenant.
func cascadeToPatches(r store.Reader, lost resource.Losses) (list []meta.Consequence, _ error) {
	machines := lost.Of("Machine")
	if len(machines) == 0 || machines[0].Parent == "" {
		return nil, nil
	}
	tenant := machines[0].Parent // a write affects only one tenant
	leaving := map[string]bool{}
	for _, m := range machines {
		leaving[m.Name] = true
	}
	patches, _, err := cloud.ConfigPatches.List(r, store.Query{Prefix: cloud.SubName(tenant, "")})
	if err != nil {
		return nil, err
	}
	members, _, err := cloud.Machines.List(r, store.Query{Index: "tenant", Value: tenant})
	if err != nil {
		return nil, fmt.Errorf("list the machines of tenant %s: %w", tenant, err)
	}
	for _, p := range patches {
		if i := slices.IndexFunc(members, func(m *cloud.Machine) bool { return leaving[m.Name] && cloud.TargetsHardware(p, m) }); i >= 0 {
			_, name := cloud.SplitName(p.Name)
			list = append(list, meta.Consequence{
				Effect: meta.EffectDelete, Kind: "ConfigPatch", Parent: tenant, Name: name, Message: "it targets machine " + cloud.DisplayName(members[i]),
			})
		}
	}
	return list, nil
}
