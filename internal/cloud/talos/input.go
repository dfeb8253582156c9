package talos

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"github.com/aymanbagabas/go-udiff"
	"github.com/siderolabs/talos/pkg/machinery/config"
	configdoc "github.com/siderolabs/talos/pkg/machinery/config/config"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

// InputOf returns the configuration input for a node group. objects are the tenant's config
// patches.
func InputOf(t *cloud.Tenant, objects []*cloud.ConfigPatch, g *cloud.NodeGroup) ConfigInput {
	version := t.Spec.TalosVersion
	if g.Spec.TalosVersion != "" {
		version = g.Spec.TalosVersion
	}
	layers := cloud.Layers(&t.Spec, objects, cloud.GroupRole(g), g.Spec.ConfigPatches)
	patches := BasePatches(t.Spec, cloud.GroupRole(g))
	if g.Spec.ProviderClass == cloud.ClassAtlas {
		patches = append(patches, atlasPatch(cloud.GroupRole(g)))
	}
	patches = append(patches, layers...)
	patches = append(patches, rotationPatches(t.Status.Rotation, cloud.GroupRole(g))...)
	in := ConfigInput{
		Cluster: t.Name, Endpoint: cloud.EndpointOf(t), Role: cloud.GroupRole(g),
		TalosVersion: version, Contract: cloud.OlderContract(t, g), KubernetesVersion: t.Spec.KubernetesVersion, Patches: patches,
	}
	if len(t.Spec.KernelArgs) > 0 && g.Spec.Schematic == "" && !patchesInstaller(in) {
		in.KernelArgs = t.Spec.KernelArgs
		in.Patches = append(in.Patches, kernelArgPatches(in)...)
	}
	if in.Role != cloudv1.RoleControlPlane {
		return in
	}
	if g.Spec.ProviderClass == cloud.ClassAtlas {
		in.Patches = append(in.Patches, flannelPatches(t.Spec, in, layers)...)
	}
	if t.Status.LoadBalancerAddress != "" {
		in.Patches = append(in.Patches, cloud.CertificatePatch(in.Role, t.Status.LoadBalancerAddress))
	}
	in.Patches = append(in.Patches, endpointPatches(t, in, layers)...)
	in.Patches = append(in.Patches, schedulingPatches(in, t.Status.Scheduling)...)
	return in
}

// mentions reports whether one of the patches contains text. It only rules out that they set a field,
// which saves generating a configuration: the text may also be in a comment or an unrelated value.
func mentions(patches []string, text string) bool {
	return slices.ContainsFunc(patches, func(patch string) bool { return strings.Contains(patch, text) })
}

// patchedCluster returns the cluster section of the configuration for in. It returns nil if in is
// invalid, which generating the configuration reports.
func patchedCluster(in ConfigInput) configdoc.ClusterConfig {
	cfg, err := preview(in, nil)
	if err != nil {
		return nil
	}
	return cfg.Cluster()
}

// withoutPatchedArgs returns the names of those API server arguments that the patches of in do not set.
// layers are the user's patches among them.
func withoutPatchedArgs(in ConfigInput, layers []string, names ...string) []string {
	if !slices.ContainsFunc(names, func(name string) bool { return mentions(layers, name) }) {
		return names
	}
	cluster := patchedCluster(in)
	if cluster == nil {
		return nil
	}
	args := cluster.APIServer().ExtraArgs()
	return slices.DeleteFunc(names, func(name string) bool {
		_, set := args[name]
		return set
	})
}

// endpointPatches adds the VIP to the API server's certificate, and keeps service account tokens
// valid after the endpoint has moved, because Talos derives their issuer and audience from the
// endpoint. The result must be applied after layers, the user's patches, because a JSON patch may
// replace all arguments at once. It omits any argument that one of the layers sets.
func endpointPatches(t *cloud.Tenant, in ConfigInput, layers []string) []string {
	apiServer := object{}
	args := object{}
	if vip := t.Spec.ControlPlaneVIP; vip != "" {
		apiServer["certSANs"] = []string{vip}
	}
	if issuer := cloud.IssuerOf(t); issuer != cloud.EndpointOf(t) {
		for _, name := range withoutPatchedArgs(in, layers, "service-account-issuer", "api-audiences") {
			args[name] = issuer
			apiServer["extraArgs"] = args
		}
	}
	if len(apiServer) == 0 {
		return nil
	}
	return []string{patchOf(object{"cluster": object{"apiServer": apiServer}})}
}

// MachinePatches is like [cloud.MachinePatches] for a machine of the node group that in describes. It also
// revises what [InputOf] has derived from the group's patches, if those of the machine may affect it.
func (in ConfigInput) MachinePatches(objects []*cloud.ConfigPatch, m *cloud.Machine) []string {
	own := withScheduling(in, cloud.MachinePatches(objects, m))
	if !mentions(own, "install") {
		return own
	}
	in.Patches = slices.Concat(in.Patches, own)
	return append(own, kernelArgPatches(in)...)
}

// For returns the input for the configuration of one machine of the node group.
func (in ConfigInput) For(m *cloud.Machine) ConfigInput {
	// An invalid patch is ignored here. Generating a configuration from the result reports it.
	if policy, err := PatchedInstall(in); err == nil {
		in.Patches = slices.Concat(in.Patches, policy.Patches(m))
	}
	return in
}

// WithoutContract returns an input for the same configuration that needs only one Talos version, as
// the OpenTofu provider does. A patch then selects the installer.
func (in ConfigInput) WithoutContract() ConfigInput {
	if in.Contract != "" {
		installer := fmt.Sprintf(`{"machine":{"install":{"image":%q}}}`, installImage(in.TalosVersion))
		in.TalosVersion = in.Contract
		in.Contract = ""
		in.Patches = append([]string{installer}, in.Patches...)
	}
	return in
}

// Redacted returns a machine configuration as YAML with its secrets replaced. s may be nil.
func Redacted(in ConfigInput, s *Secrets) ([]byte, error) {
	cfg, err := preview(in, s)
	if err != nil {
		return nil, err
	}
	return configRedactor{placeholder: func(string) string { return redacted }}.redact(cfg)
}

// Diff returns a unified diff of two configurations, or "" if they are equal. Secrets are replaced
// by hashes under a one-time key, so the diff shows that a secret changed without revealing it.
func Diff(from, to ConfigInput) (string, error) {
	return diff(from, to, func(in ConfigInput) (config.Provider, error) { return preview(in, nil) })
}

// DiffConfigs is like [Diff] for YAML machine configurations.
func DiffConfigs(from, to []byte) (string, error) { return diff(from, to, load) }

func diff[T any](from, to T, configOf func(T) (config.Provider, error)) (string, error) {
	key := []byte(rand.Text())
	redactor := configRedactor{placeholder: func(secret string) string {
		sum := hmac.New(sha256.New, key)
		sum.Write([]byte(secret))
		return "[secret " + hex.EncodeToString(sum.Sum(nil)[:4]) + "]"
	}}
	var texts [2][]byte
	for i, source := range []T{from, to} {
		cfg, err := configOf(source)
		if err == nil {
			texts[i], err = redactor.redact(cfg)
		}
		if err != nil {
			return "", err
		}
	}
	// This library gives up on a minimal diff rather than take quadratic time.
	return udiff.Unified("a", "b", string(texts[0]), string(texts[1])), nil
}
