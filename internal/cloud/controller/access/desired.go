package access

import (
	"context"
	"errors"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"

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
	// CNI is the name of the CNI that Talos installs.
	CNI string
	// StaticAddresses are the addresses that the configuration assigns.
	StaticAddresses []netip.Addr
	// TalosVersion is empty if a custom installer image determines the version.
	TalosVersion string
	Install      talos.InstallPolicy
	// Adopted is true if Freehold did not install the machine. It is set by For.
	Adopted bool

	digests *sync.Map // caches the results of WithInstall, keyed by the machine's patches

	patches []*cloud.ConfigPatch // all of the tenant's patches, including those that target one machine

	// [Cache.Desired] reuses a cached value while input, secrets and Install.Schematic are unchanged.
	input   talos.ConfigInput
	secrets *talos.Secrets
}

// NeedsUpgrade reports whether a machine that runs the given Talos version should run another.
func (d Desired) NeedsUpgrade(version string) bool {
	return d.TalosVersion != "" && !talos.SameVersion(d.TalosVersion, version)
}

// For adapts d to machine m, which runs the given Talos version. If that version is later than the
// spec's, the result keeps it, so that an upgrade made by hand is not undone. The machine is
// downgraded only if the spec has been lowered below the machine's status.RequestedTalos, or if the
// machine has just joined and that field is still empty.
func (d Desired) For(m *cloud.Machine, version string) Desired {
	d.Adopted = m.Status.Install == nil
	requested := m.Status.RequestedTalos
	if talos.Older(d.TalosVersion, version) && requested != "" && !talos.Older(d.TalosVersion, requested) {
		d.TalosVersion = version
	}
	return d
}

// Desired returns the desired configuration of g, regenerating it only if its inputs changed.
func (c *Cache) Desired(ctx context.Context, t *cloud.Tenant, patches []*cloud.ConfigPatch, g *cloud.NodeGroup) (Desired, error) {
	creds, err := c.Credentials(ctx, t.Name)
	if err != nil {
		return Desired{}, err
	}
	if !creds.Secrets.IsCurrent(t.Status.Rotation) {
		return Desired{}, ErrLoading // Mixing two phases of a rotation could lock the server out.
	}
	d := Desired{input: talos.InputOf(t, patches, g), secrets: creds.Secrets, patches: patches}
	e := c.entry(t.Name)
	e.mu.Lock()
	cached := e.configs[g.Name]
	e.mu.Unlock()
	if cached.secrets == d.secrets && cached.Install.Schematic == cloud.GroupSchematic(t, g) && reflect.DeepEqual(cached.input, d.input) {
		cached.patches = patches
		return cached, nil
	}
	// These errors are due to the spec or the patches.
	text, err := d.generate(nil)
	if err != nil {
		return Desired{}, reconcile.Expected(err)
	}
	if d.Digest, err = machineapi.ConfigDigest(text); err != nil {
		return Desired{}, reconcile.Expected(err)
	}
	if d.StaticAddresses, err = talos.StaticAddressesOf(text); err != nil {
		return Desired{}, reconcile.Expected(err)
	}
	if d.CNI, err = talos.CNIOf(text); err != nil {
		return Desired{}, reconcile.Expected(err)
	}
	if d.Images, err = talos.ImagesOf(text); err != nil {
		return Desired{}, reconcile.Expected(err)
	}
	if d.Install, err = talos.InstallPolicyOf(t, patches, g); err != nil {
		return Desired{}, reconcile.Expected(err)
	}
	d.digests = new(sync.Map)
	if d.Install.CheckVersion() == nil {
		d.TalosVersion = d.input.TalosVersion
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.configs[g.Name] = d
	return d, nil
}

// Secrets returns the secrets that the configuration is generated from.
func (d Desired) Secrets() *talos.Secrets { return d.secrets }

// GenerateFor returns the text of the configuration of m, including its install disk and image. The
// text contains secrets. It returns an error if no install disk could be chosen for m.
func (d Desired) GenerateFor(m *cloud.Machine) ([]byte, error) {
	if problem := cluster.InstallProblem(m); problem != "" {
		return nil, errors.New(problem)
	}
	return d.generate(d.patchesOf(m))
}

func (d Desired) patchesOf(m *cloud.Machine) []string {
	return append(d.Install.Patches(m), d.input.MachinePatches(d.patches, m)...)
}

func (d Desired) generate(patches []string) ([]byte, error) {
	text, err := talos.Generate(d.input, d.secrets)
	if err != nil {
		return nil, err
	}
	return talos.Patch(text, patches)
}

// WithInstall returns d with the digest, images and addresses of the configuration of m. If that configuration cannot be
// generated, the digest is empty and matches no machine; GenerateFor returns the error.
func (d Desired) WithInstall(m *cloud.Machine) Desired {
	patches := append(d.Install.Patches(m), cloud.MachinePatches(d.patches, m)...) // These determine patchesOf, which is slower.
	if len(patches) == 0 || d.digests == nil {
		return d
	}
	type result struct {
		digest    string
		images    talos.Images
		addresses []netip.Addr
	}
	group := d
	compute := sync.OnceValue(func() result {
		own := result{images: group.Images, addresses: group.StaticAddresses}
		if text, err := group.generate(group.patchesOf(m)); err == nil {
			// These calls cannot fail, because generate has already parsed the text.
			own.digest, _ = machineapi.ConfigDigest(text)
			own.images, _ = talos.ImagesOf(text)
			own.addresses, _ = talos.StaticAddressesOf(text)
		}
		return own
	})
	cached, _ := d.digests.LoadOrStore(strings.Join(patches, "\n"), compute)
	own := cached.(func() result)()
	d.Digest, d.Images, d.StaticAddresses = own.digest, own.images, own.addresses
	return d
}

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

// JoinPatches returns the patches that keep new machines at the old Kubernetes version
// during an upgrade, or nil if none is needed. No kubelet may be newer than any API server, and an upgrade
// can halt indefinitely. desired is the result of [Cache.DesiredByGroup].
func JoinPatches(s *cluster.Snapshot, desired map[string]Desired) *cluster.ExtraPatches {
	version := versionBeforeUpgrade(s, desired)
	if version == "" {
		return nil
	}
	patches := &cluster.ExtraPatches{Groups: map[string]string{}, Machines: map[string]string{}}
	for group, d := range desired {
		patches.Groups[group] = d.Images.LimitPatch(version)
	}
	for _, m := range s.Machines {
		d, ok := desired[cluster.GroupOf(m)]
		if ok && cloud.HasOwnPatch(s.Patches, m) { // That patch would override the group's.
			patches.Machines[m.Name] = d.WithInstall(m).Images.LimitPatch(version)
		}
	}
	return patches
}

// versionBeforeUpgrade returns the latest version of the control plane's kubelets if all of them await an
// upgrade, or "". Once any kubelet is upgraded, all API servers are too.
func versionBeforeUpgrade(s *cluster.Snapshot, desired map[string]Desired) (version string) {
	for _, m := range s.ControlPlane() {
		d := desired[cluster.GroupOf(m)]
		running := talos.Release(m.Status.KubernetesVersion)
		wanted := talos.Release(talos.VersionOf(d.Images.Kubelet))
		switch {
		case running == "" || wanted == "":
		case !talos.Older(running, wanted):
			return ""
		case d.WithInstall(m).Digest == m.Status.ConfigDigest: // A patch of this machine pins its kubelet.
		case version == "" || talos.Older(version, running):
			version = running
		}
	}
	// The only upgraded control-plane machine may have lost its disk after a worker joined.
	ahead := func(m *cloud.Machine) bool { return talos.Older(version, talos.Release(m.Status.KubernetesVersion)) }
	if slices.ContainsFunc(s.Machines, ahead) {
		return ""
	}
	return version
}
