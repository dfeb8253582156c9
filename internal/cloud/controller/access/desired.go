package access

import (
	"context"
	"reflect"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// Desired identifies the configuration that the machines of a node group should run.
type Desired struct {
	// Digest is the machineapi.ConfigDigest of the configuration.
	Digest string
	Images talos.Images
	// TalosVersion is empty if a custom installer image determines the version.
	TalosVersion string

	// The cache key.
	input   talos.ConfigInput
	secrets *talos.Secrets
}

// NeedsUpgrade reports whether a machine that runs the given Talos version should run another.
func (d Desired) NeedsUpgrade(version string) bool {
	return d.TalosVersion != "" && !talos.SameVersion(d.TalosVersion, version)
}

// Desired returns the desired configuration of g, regenerating it only if its inputs changed.
func (c *Cache) Desired(ctx context.Context, t *cloud.Tenant, patches []*cloud.ConfigPatch, g *cloud.NodeGroup) (Desired, error) {
	creds, err := c.Credentials(ctx, t.Name)
	if err != nil {
		return Desired{}, err
	}
	d := Desired{input: talos.InputOf(t, patches, g), secrets: creds.Secrets}
	e := c.entry(t.Name)
	e.mu.Lock()
	cached := e.configs[g.Name]
	e.mu.Unlock()
	if cached.secrets == d.secrets && reflect.DeepEqual(cached.input, d.input) {
		return cached, nil
	}
	// These errors are due to the spec or the patches.
	text, err := d.Generate()
	if err != nil {
		return Desired{}, reconcile.Expected(err)
	}
	if d.Digest, err = machineapi.ConfigDigest(text); err != nil {
		return Desired{}, reconcile.Expected(err)
	}
	if d.Images, err = talos.ImagesOf(text); err != nil {
		return Desired{}, reconcile.Expected(err)
	}
	if _, ok := talos.AtVersion(d.Images.Installer, d.input.TalosVersion); ok {
		d.TalosVersion = d.input.TalosVersion
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.configs[g.Name] = d
	return d, nil
}

// Generate returns the text of the configuration, which contains secrets.
func (d Desired) Generate() ([]byte, error) { return talos.Generate(d.input, d.secrets) }

// DesiredByGroup returns the desired configuration of every node group in s, by group name.
func (c *Cache) DesiredByGroup(ctx context.Context, s *cluster.Snapshot) (out map[string]Desired, err error) {
	out = map[string]Desired{}
	for _, g := range s.Groups {
		if out[cluster.GroupName(g)], err = c.Desired(ctx, s.Tenant, s.Patches, g); err != nil {
			return nil, err
		}
	}
	return out, nil
}
