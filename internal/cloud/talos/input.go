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
	patches := basePatches(t.Spec, cloud.GroupRole(g), t.Status.CNIRevision)
	if g.Spec.ProviderClass == cloud.ClassAtlas {
		patches = append(patches, atlasPatch(t.Spec, cloud.GroupRole(g), layers))
	}
	patches = append(patches, layers...)
	if cloud.GroupRole(g) == cloudv1.RoleControlPlane {
		patches = append(patches, endpointPatches(t, layers)...)
	}
	return ConfigInput{
		Cluster: t.Name, Endpoint: cloud.EndpointOf(t), Role: cloud.GroupRole(g),
		TalosVersion: version, Contract: cloud.OlderContract(t, g), KubernetesVersion: t.Spec.KubernetesVersion, Patches: patches,
	}
}

// endpointPatches adds the VIP to the API server's certificate, and keeps service account tokens
// valid after the endpoint has moved, because Talos derives their issuer and audience from the
// endpoint. The result must be applied after layers, the user's patches, because a JSON patch may
// replace all arguments at once. It omits any argument that one of the layers mentions.
func endpointPatches(t *cloud.Tenant, layers []string) []string {
	apiServer := object{}
	args := object{}
	if vip := t.Spec.ControlPlaneVIP; vip != "" {
		apiServer["certSANs"] = []string{vip}
	}
	if issuer := cloud.IssuerOf(t); issuer != cloud.EndpointOf(t) {
		for _, name := range []string{"service-account-issuer", "api-audiences"} {
			if !slices.ContainsFunc(layers, func(patch string) bool { return strings.Contains(patch, name) }) {
				args[name] = issuer
				apiServer["extraArgs"] = args
			}
		}
	}
	if len(apiServer) == 0 {
		return nil
	}
	return []string{patchOf(object{"cluster": object{"apiServer": apiServer}})}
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
