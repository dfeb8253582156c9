package api

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/maphash"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/resource"
)

// validator holds the hooks that need validation rules.
type validator struct{ rules cloud.Rules }

// rulesIn returns the rules for use inside tx.
func (v validator) rulesIn(tx *resource.Tx) cloud.Rules {
	return cloud.Rules{Talos: deferredRules{v.rules.Talos, tx}, Providers: v.rules.Providers}
}

// deferredRules runs the slow Talos checks outside the transaction.
type deferredRules struct {
	cloud.TalosRules
	tx *resource.Tx
}

// Cache keys contain hashes instead of patches, because they are built inside the transaction for
// every node group. keySeed is random, so that clients cannot construct collisions.
var keySeed = maphash.MakeSeed()

func (d deferredRules) CheckPatch(patch string) error {
	key := fmt.Sprint("patch:", maphash.String(keySeed, patch))
	return resource.Compute(d.tx, key, func() error { return d.TalosRules.CheckPatch(patch) })
}

func (d deferredRules) CheckConfig(check cloud.ConfigCheck) error {
	return resource.Compute(d.tx, "config:"+configKey(check), func() error { return d.TalosRules.CheckConfig(check) })
}

func (d deferredRules) Settings(check cloud.ConfigCheck) cloud.ConfigSettings {
	return resource.Compute(d.tx, "settings:"+configKey(check), func() cloud.ConfigSettings { return d.TalosRules.Settings(check) })
}

func configKey(check cloud.ConfigCheck) string {
	short := check
	short.Patches = nil
	short.Spec.ConfigPatches = nil
	short.Spec.Addons = nil
	short.Spec.Plugins.CNI.Values = ""
	key, _ := json.Marshal(short) // Cannot fail: it holds only plain values.
	for _, text := range append([]string{check.Spec.Plugins.CNI.Values}, check.Patches...) {
		key = fmt.Append(key, " ", maphash.String(keySeed, text))
	}
	return string(key)
}

// TalosRules implements [cloud.TalosRules] with the Talos machinery library.
type TalosRules struct{}

// CheckTalosVersion implements [cloud.TalosRules].
func (TalosRules) CheckTalosVersion(version string) error { return talos.CheckTalosVersion(version) }

// CheckVersions implements [cloud.TalosRules].
func (TalosRules) CheckVersions(talosVersion, kubernetesVersion string) error {
	return talos.CheckVersions(talosVersion, kubernetesVersion)
}

// CheckTalosUpgrade implements [cloud.TalosRules].
func (TalosRules) CheckTalosUpgrade(from, to string) error { return talos.CheckTalosUpgrade(from, to) }

// CheckKubernetesUpgrade implements [cloud.TalosRules].
func (TalosRules) CheckKubernetesUpgrade(from, to string) error {
	return talos.CheckKubernetesUpgrade(from, to)
}

// CheckPatch implements [cloud.TalosRules].
func (TalosRules) CheckPatch(patch string) error { return talos.CheckPatch(patch) }

// CheckConfig implements [cloud.TalosRules].
func (TalosRules) CheckConfig(c cloud.ConfigCheck) error {
	in := inputOf(c)
	err := talos.CheckConfig(in)
	if err == nil && c.Upgrade {
		var policy talos.InstallPolicy
		policy, err = talos.PatchedInstall(in)
		if err == nil {
			err = policy.CheckVersion()
		}
	}
	// Drop the patch index, which counts the built-in patches too. The field path identifies the
	// patch.
	if p, ok := errors.AsType[*talos.PatchError](err); ok {
		return p.Err
	}
	return err
}

// Settings implements [cloud.TalosRules].
func (TalosRules) Settings(c cloud.ConfigCheck) cloud.ConfigSettings {
	settings, _ := talos.SettingsOf(inputOf(c)) // CheckConfig reports the error.
	return settings
}

func inputOf(c cloud.ConfigCheck) talos.ConfigInput {
	return talos.ConfigInput{
		Cluster: c.Tenant, Endpoint: c.Spec.ControlPlaneEndpoint, Role: c.Role,
		TalosVersion: c.TalosVersion, Contract: c.Contract, KubernetesVersion: c.Spec.KubernetesVersion,
		Patches: append(talos.BasePatches(c.Spec, c.Role), c.Patches...),
	}
}
