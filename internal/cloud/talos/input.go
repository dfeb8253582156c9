package talos

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"fmt"

	"github.com/aymanbagabas/go-udiff"

	"freehold.dev/freehold/internal/cloud"
)

// InputOf returns the configuration input for a node group. objects are the tenant's config
// patches.
func InputOf(t *cloud.Tenant, objects []*cloud.ConfigPatch, g *cloud.NodeGroup) ConfigInput {
	version := t.Spec.TalosVersion
	if g.Spec.TalosVersion != "" {
		version = g.Spec.TalosVersion
	}
	patches := append(basePatches(t.Spec, cloud.GroupRole(g), t.Status.CNIRevision), cloud.Layers(&t.Spec, objects, cloud.GroupRole(g), g.Spec.ConfigPatches)...)
	return ConfigInput{
		Cluster: t.Name, Endpoint: cloud.EndpointOf(t), Role: cloud.GroupRole(g),
		TalosVersion: version, Contract: cloud.OlderContract(t, g), KubernetesVersion: t.Spec.KubernetesVersion, Patches: patches,
	}
}

// WithoutContract returns an input for the same configuration that needs only one Talos version, as
// the OpenTofu provider does. A patch then selects the installer.
func (in ConfigInput) WithoutContract() ConfigInput {
	if in.Contract != "" {
		installer := fmt.Sprintf(`{"machine":{"install":{"image":%q}}}`, installImage(in.TalosVersion))
		in.TalosVersion, in.Contract, in.Patches = in.Contract, "", append([]string{installer}, in.Patches...)
	}
	return in
}

// Redacted returns a machine configuration as YAML with its secrets replaced. s may be nil.
func Redacted(in ConfigInput, s *Secrets) ([]byte, error) {
	return renderRedacted(in, s, func(string) string { return redacted })
}

func renderRedacted(in ConfigInput, s *Secrets, placeholder func(string) string) ([]byte, error) {
	cfg, err := preview(in, s)
	if err != nil {
		return nil, err
	}
	return configRedactor{placeholder: placeholder}.redact(cfg)
}

// Diff returns a unified diff of two configurations, or "" if they are equal. Secrets are replaced
// by hashes under a one-time key, so the diff shows that a secret changed without revealing it.
func Diff(from, to ConfigInput) (string, error) {
	key := []byte(rand.Text())
	placeholder := func(secret string) string {
		sum := hmac.New(sha256.New, key)
		sum.Write([]byte(secret))
		return "[secret " + hex.EncodeToString(sum.Sum(nil)[:4]) + "]"
	}
	a, err := renderRedacted(from, nil, placeholder)
	if err != nil {
		return "", err
	}
	b, err := renderRedacted(to, nil, placeholder)
	if err != nil {
		return "", err
	}
	// This library gives up on a minimal diff rather than take quadratic time.
	return udiff.Unified("a", "b", string(a), string(b)), nil
}
