package api

import (
	"errors"
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// withPatches returns the rules of a kind whose fields at paths hold patches or similar text.
func withPatches(order int, paths ...string) meta.ManifestRules {
	return meta.ManifestRules{Exported: true, Order: order, SensitiveFields: paths, FileFields: paths}
}

func patchManifests() meta.ManifestRules {
	rules := withPatches(0, "patch")
	rules.Reproducible = true
	return rules
}

// tenantManifests keeps a pause that no manifest asked for, such as that of an import that would reboot machines.
func tenantManifests() meta.ManifestRules {
	rules := withPatches(0, "configPatches.patch", "plugins.cni.values", "addons.values", "addons.manifest")
	rules.LocalFields = []string{"paused"}
	rules.Resets = map[string]any{"paused": false}
	return rules
}

var machineManifests = meta.ManifestRules{
	Exported: true, Order: -1,
	LocalFields:      []string{"connected", "restart", "formerAddresses"},
	LocalAnnotations: []string{cloudv1.AnnotationDeleteMachine, cloudv1.AnnotationAcceptHardware, cluster.AnnotationOrigin},
}

func exportTenant(_ store.Reader, t *cloud.Tenant, e *resource.Export) error {
	if t.Spec.Paused {
		e.Spec["paused"] = true // otherwise, another server would start to install it
	}
	e.Notes = append(e.Notes, "the cluster's secrets and data are left out; another server would create a new cluster")
	return nil
}

// exportMachine leaves out a machine that its node group would register again.
func exportMachine(r store.Reader, m *cloud.Machine, e *resource.Export) error {
	e.Omit = cluster.Provisioned(m)
	customized := m.Spec.InstallDisk != "" || len(e.Labels)+len(e.Annotations) > 0
	if e.Omit || customized || m.Annotations[cluster.AnnotationOrigin] == "" {
		return nil
	}
	t, err := loadTenant(r, m.Labels[cloudv1.LabelTenant])
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return fmt.Errorf("read the tenant of machine %s: %w", cloud.DisplayName(m), err)
	}
	named := slices.ContainsFunc(t.patches, func(p *cloud.ConfigPatch) bool { return p.Spec.TargetMachine == m.Name })
	for _, g := range t.groups {
		named = named || slices.ContainsFunc(g.Spec.Machines, func(s cloudv1.MachineSettings) bool { return s.Match == m.Name })
	}
	e.Omit = !named
	return nil
}

// exportPatch marks a patch as incomplete if its machine is left out.
func exportPatch(r store.Reader, p *cloud.ConfigPatch, e *resource.Export) error {
	switch m, err := cloud.Machines.Get(r, p.Spec.TargetMachine); {
	case errors.Is(err, store.ErrNotFound):
	case err != nil:
		return fmt.Errorf("read the machine of patch %s: %w", p.Name, err)
	case cluster.Provisioned(m) || m.Deleting():
		e.Lacks("the machine in spec.targetMachine")
	}
	return nil
}

// machineFromManifest keeps the spelling of an unchanged address. It also keeps the address of a machine
// that has moved since the manifest was written, and answers there.
func machineFromManifest(w *resource.SetWrite, spec *cloudv1.MachineSpec, old cloudv1.MachineSpec) error {
	declared := func(address string) bool { return cloud.SameAddress(address, spec.ManagementAddress) }
	if declared(old.ManagementAddress) {
		spec.ManagementAddress = old.ManagementAddress
		return nil
	}
	if !slices.ContainsFunc(old.FormerAddresses, declared) {
		return nil
	}
	current, _ := cloudv1.ParseMachineAddress(old.ManagementAddress) // it was validated
	m, err := machineAt(w.Tx, current.String())
	if err != nil {
		return fmt.Errorf("read the machine at %s: %w", current, err)
	}
	if m.Status.Connected {
		w.Warnings = append(w.Warnings, "spec.managementAddress is ignored, because the machine has moved to "+old.ManagementAddress)
		spec.ManagementAddress = old.ManagementAddress
	}
	return nil
}
