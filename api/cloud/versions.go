package cloud

// DefaultKubernetesVersion is the Kubernetes version that clients suggest for a new tenant.
const DefaultKubernetesVersion = "1.35.0"

// TenantVersions lists the versions that a tenant can be created with or changed to.
type TenantVersions struct {
	TalosVersion      string          `json:"talosVersion" doc:"The tenant's Talos version, or the default for a new tenant."`
	KubernetesVersion string          `json:"kubernetesVersion" doc:"The tenant's Kubernetes version, or the suggested one for a new tenant."`
	Items             []VersionChoice `json:"items" doc:"The Talos versions, newest first."`
}

// VersionChoice is a Talos version with the Kubernetes versions that can be chosen with it.
type VersionChoice struct {
	TalosVersion       string   `json:"talosVersion" doc:"The Talos version."`
	KubernetesVersions []string `json:"kubernetesVersions" doc:"The Kubernetes versions that can be chosen with it, newest first."`
}
