package cloud

// ConditionAddonsNotReady is True while one of a tenant's add-ons is not healthy, and gives the cause.
const ConditionAddonsNotReady = "AddonsNotReady"

// Reasons of [ConditionAddonsNotReady].
const (
	ReasonAddonProgressing = "AddonProgressing"
	ReasonAddonDegraded    = "AddonDegraded"
	ReasonAddonFailed      = "AddonFailed"
)

// LabelAddon marks the Kubernetes objects of add-ons. Its value is the add-on that last applied the object.
const LabelAddon = "freehold.dev/addon"

// LabelRequiredBy makes a Kubernetes workload count toward the health of the add-on that its value names.
// Users set it on the workload, on its pod template or on one of its owners.
const LabelRequiredBy = "freehold.dev/required-by"

// RequiredByNone is the value of [LabelRequiredBy] that exempts a workload which no add-on has installed itself.
const RequiredByNone = "none"

// BuiltinAddonPrefix starts the names that are reserved for Freehold's own add-ons.
const BuiltinAddonPrefix = "freehold-"

// Addon is software that the server keeps installed in a tenant. It has exactly one of Chart, Manifest
// and URL.
type Addon struct {
	Name       string     `json:"name" doc:"A DNS label that is unique in the tenant. It is also the release name of a chart."`
	Namespace  string     `json:"namespace,omitempty" doc:"The namespace of the objects that name none. It is created if necessary. Defaults to default."`
	Privileged bool       `json:"privileged,omitempty" doc:"Allow pods in the namespace to use the host's network, paths and devices."`
	Chart      AddonChart `json:"chart,omitzero" doc:"The Helm chart to install. Set exactly one of chart, manifest and url."`
	Values     string     `json:"values,omitempty" doc:"The chart's values as YAML. Redacted for the view role."`
	Manifest   string     `json:"manifest,omitempty" doc:"Kubernetes objects as YAML. Redacted for the view role."`
	URL        string     `json:"url,omitempty" doc:"The URL of Kubernetes objects as YAML. The server downloads it whenever the add-on changes."`
	SHA256     string     `json:"sha256,omitempty" doc:"The digest that the chart's archive or the file at url must have, in hexadecimal."`
}

// AddonChart identifies a version of a Helm chart.
type AddonChart struct {
	Repository string `json:"repository" doc:"The https, http or oci URL of the repository, without the chart's name."`
	Name       string `json:"name" doc:"The chart's name."`
	Version    string `json:"version" doc:"The chart's exact version."`
}

// AddonState summarizes the health of an add-on.
type AddonState string

// Values of AddonStatus.State.
const (
	// AddonProgressing means that the add-on is being installed, upgraded or removed, or that operators
	// may not have acted on it yet.
	AddonProgressing AddonState = "progressing"
	// AddonHealthy means that all objects exist and all pods are up to date and available.
	AddonHealthy AddonState = "healthy"
	// AddonDegraded means that this version of the add-on has been healthy, but is not now.
	AddonDegraded AddonState = "degraded"
	// AddonFailed means that a change was rejected or is overdue. It is still retried.
	AddonFailed AddonState = "failed"
	// AddonRemoved means that only kept objects are left.
	AddonRemoved AddonState = "removed"
)

// AddonStatus is the observed state of an add-on.
type AddonStatus struct {
	Name    string     `json:"name" doc:"The add-on's name."`
	State   AddonState `json:"state" doc:"One of progressing, healthy, degraded, failed or removed."`
	Version string     `json:"version,omitempty" doc:"The version of the chart that was last sent to the cluster."`
	Message string     `json:"message,omitempty" doc:"What the add-on is waiting for, why it is not healthy, or a warning."`
	Unused  bool       `json:"unused,omitempty" doc:"Whether the local-path plugin is unhealthy and has no volumes, so that it can be turned off."`
	Kept    []string   `json:"kept,omitempty" doc:"Up to 20 objects that the add-on no longer has, but that were not deleted because data may depend on them."`
}

// Addon returns the status of the named add-on, or the zero value.
func (s *TenantStatus) Addon(name string) AddonStatus {
	for _, a := range s.Addons {
		if a.Name == name {
			return a
		}
	}
	return AddonStatus{}
}
