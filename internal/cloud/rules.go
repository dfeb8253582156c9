package cloud

import (
	"encoding/json"
	"net/netip"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/store"
)

// TalosRules holds the checks that need the Talos machinery library. They are pure functions.
type TalosRules interface {
	// CheckTalosVersion checks that the version is supported.
	CheckTalosVersion(version string) error
	// CheckVersions checks that both versions are supported and compatible.
	CheckVersions(talosVersion, kubernetesVersion string) error
	// CheckTalosUpgrade and CheckKubernetesUpgrade check that an upgrade path is supported.
	CheckTalosUpgrade(from, to string) error
	CheckKubernetesUpgrade(from, to string) error
	// CheckPatch checks the syntax of a patch. It never opens a file.
	CheckPatch(patch string) error
	// CheckConfig generates and validates a machine configuration.
	CheckConfig(ConfigCheck) error
	// Settings generates a machine configuration and returns its cluster-wide settings. They are
	// empty if it cannot be generated.
	Settings(ConfigCheck) ConfigSettings
}

// SettingEncryption is the fixed setting that lists the encrypted system volumes. Talos cannot
// convert a volume, so it is fixed for each node group that has machines.
const SettingEncryption = "the encryption of system volumes (machine.systemDiskEncryption or VolumeConfig)"

// ConfigSettings are the effective values in a machine configuration that concern other machines.
type ConfigSettings struct {
	// Fixed holds the values that a running cluster cannot change, by field. They may be secret.
	Fixed map[string]string
	// Addresses holds the static addresses, each with the field that sets it.
	Addresses map[netip.Addr]string
	// KubernetesTags holds the image tags of the Kubernetes components in use, by field and without "v".
	KubernetesTags map[string]string
	// MinSystemDiskBytes is the size of a system disk that has room for local volumes, or zero if it needs none.
	MinSystemDiskBytes uint64
	// These are empty unless a patch sets them.
	Hostname          string
	Nameservers, VIPs []netip.Addr
}

// ConfigCheck is the input of [TalosRules.CheckConfig]. Only Patches are applied, in order;
// Spec.ConfigPatches is ignored.
type ConfigCheck struct {
	Tenant       string
	Spec         cloudv1.TenantSpec
	Role         cloudv1.Role
	TalosVersion string
	Contract     string // see OlderContract
	Patches      []string
	// Upgrade also requires that the installer image installs TalosVersion.
	Upgrade bool
}

// ProviderRules holds the checks that depend on the provider modules.
type ProviderRules interface {
	// Classes lists the compiled-in modules, sorted.
	Classes() []string
	// CheckConfig validates a providerConfig, which is a JSON object or empty. class is one of
	// Classes.
	CheckConfig(class string, config json.RawMessage, count int, at *field.Path) field.ErrorList
	// VMDiskMiB returns the disk size that a valid providerConfig of the class atlas results in.
	VMDiskMiB(config json.RawMessage) int64
	// NeedsEndpoint reports whether control planes of the class require spec.controlPlaneEndpoint.
	NeedsEndpoint(class string) bool
	// Warnings returns warnings for a new node group or, if changed is set, for a change to the
	// providerConfig of a group that has machines.
	Warnings(class string, changed bool) []string
}

// Rules holds the validation rules that other packages implement.
type Rules struct {
	Talos     TalosRules
	Providers ProviderRules
	// Mirror locates the Image Factory, which knows the extensions of each Talos version.
	Mirror publishers.Mirror
	// VMImage, if set, looks up the image that a valid providerConfig of the class atlas names.
	VMImage func(r store.Reader, config json.RawMessage) (VMImage, error)
}

// VMImage is the image of a node group's VMs. It is zero if the image follows the tenant.
type VMImage struct {
	Name string
	// TalosVersion is empty if it is unknown.
	TalosVersion string
	// Default is true if the server's provider defaults name this image.
	Default bool
}
