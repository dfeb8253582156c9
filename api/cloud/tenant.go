package cloud

import "freehold.dev/freehold/api/meta"

// Tenant is a Kubernetes cluster.
type Tenant = meta.Resource[TenantSpec, TenantStatus]

// DefaultTalosVersion is the Talos version of a tenant that is created without one.
const DefaultTalosVersion = "1.12.6"

// TenantSpec is the desired state of a tenant.
type TenantSpec struct {
	KubernetesVersion    string             `json:"kubernetesVersion" doc:"The Kubernetes version without a leading v, such as 1.35.0."`
	TalosVersion         string             `json:"talosVersion" required:"false" doc:"The Talos version without a leading v. Defaulted on creation; preserved if omitted from an update."`
	Extensions           []string           `json:"extensions,omitempty" doc:"The official Talos system extensions, such as iscsi-tools. They replace those that the machines run, so a change upgrades the machines."`
	KernelArgs           []string           `json:"kernelArgs,omitempty" doc:"Additional kernel arguments, such as net.ifnames=0. A change upgrades the machines. They are sent to the Image Factory, so they must not be secret."`
	Schematic            string             `json:"schematic,omitempty" doc:"The ID of the Image Factory schematic to install, instead of extensions and kernelArgs. Changing it upgrades the machines. By default each keeps the one that it runs. A patch of machine.install.image takes precedence."`
	ControlPlaneEndpoint string             `json:"controlPlaneEndpoint,omitempty" doc:"The https URL of the Kubernetes API. Defaults to controlPlaneVIP, to a load balancer if the control plane is on VMs, or else to the address of the first control-plane machine."`
	ControlPlaneVIP      string             `json:"controlPlaneVIP,omitempty" doc:"An unused IP address in the layer-2 network of the control plane, which one healthy machine holds at a time. Only for the metal provider."`
	PodNetwork           []string           `json:"podNetwork,omitempty" doc:"Pod CIDRs, at most one per IP family. Defaults to 10.244.0.0/16. Immutable once the tenant has machines."`
	ServiceNetwork       []string           `json:"serviceNetwork,omitempty" doc:"Service CIDRs, at most one per IP family. Defaults to 10.96.0.0/12. Immutable once the tenant has machines."`
	Plugins              Plugins            `json:"plugins,omitzero" doc:"The network and storage plugins."`
	Addons               []Addon            `json:"addons,omitempty" doc:"Helm charts and manifests to keep installed. The tenant is Ready only while they are healthy. Removing one keeps its data."`
	ClusterDiscovery     ClusterDiscovery   `json:"clusterDiscovery,omitzero" doc:"How machines discover each other. By default they contact the public service at discovery.talos.dev."`
	DiskEncryption       string             `json:"diskEncryption,omitempty" enum:"luks2,none" doc:"Whether machines that join from now on encrypt their system volumes, so that a reset makes them unreadable. Defaults to luks2 on creation; preserved if omitted from an update."`
	ConfigPatches        []InlinePatch      `json:"configPatches,omitempty" doc:"Talos config patches for all machines, applied in order before ConfigPatch objects."`
	Drain                DrainPolicy        `json:"drain,omitzero" doc:"How machines are drained before a reboot or removal."`
	HealthChecks         []HealthCheck      `json:"healthChecks,omitempty" doc:"Requirements on Kubernetes objects that must hold before each healthy machine is updated, restarted or removed. A missing object or an error fails a check."`
	Limits               Limits             `json:"limits,omitzero" doc:"What a tenant on VMs can request through Kubernetes. Lowering a limit takes nothing away."`
	Paused               bool               `json:"paused,omitempty" doc:"If true, no apply, update, removal or restart starts. Machines are still observed. Deleting the tenant overrides it."`
	EtcdSnapshots        EtcdSnapshotPolicy `json:"etcdSnapshots,omitzero" doc:"Automatic etcd snapshots. By default, one is taken every 6 hours and before each upgrade."`
}

// Values of TenantSpec.DiskEncryption.
const (
	DiskEncryptionLUKS2 = "luks2"
	DiskEncryptionNone  = "none"
)

// ClusterDiscovery selects the Talos discovery service.
type ClusterDiscovery struct {
	Disabled bool   `json:"disabled,omitempty" doc:"Contact no discovery service. KubeSpan requires one."`
	Endpoint string `json:"endpoint,omitempty" doc:"The http or https URL of a discovery service to use instead of the public one."`
}

// Plugins selects the cluster's network and storage plugins.
type Plugins struct {
	CNI CNI `json:"cni,omitzero" doc:"The network plugin."`
	CSI CSI `json:"csi,omitzero" doc:"The storage plugin."`
}

// CNI selects the pod network: flannel (default), cilium or none.
type CNI struct {
	Type       string `json:"type,omitempty" enum:"flannel,cilium,none" doc:"The plugin to install. Defaults to flannel. Once the tenant has machines, only none can be changed."`
	Version    string `json:"version,omitempty" doc:"The Cilium version. The default follows kubernetesVersion. Only for type cilium."`
	Repository string `json:"repository,omitempty" doc:"A mirror of Cilium's Helm repository. Only for type cilium."`
	Values     string `json:"values,omitempty" doc:"Helm values as YAML. Only for type cilium. Redacted for the view role."`
}

// CSI selects the storage plugin.
type CSI struct {
	Type         string `json:"type,omitempty" enum:"none,local-path" doc:"The plugin to install. By default, a tenant on VMs gets the driver for the server's volumes, and any other gets none."`
	DiskSelector string `json:"diskSelector,omitempty" doc:"A Talos disk selector for local volumes, such as !system_disk. By default they get what the system disk has beyond 40 GiB. Only for type local-path."`
}

// LocalVolume is the name of the Talos user volume that holds the volumes of the local-path plugin.
const LocalVolume = "freehold-local"

// Scheduling names the machines of a tenant that run ordinary pods by default.
type Scheduling string

// Values of TenantStatus.Scheduling.
const (
	SchedulingWorkers Scheduling = "workers"
	SchedulingAll     Scheduling = "all"
)

// TenantStatus is the observed state of a tenant.
type TenantStatus struct {
	Phase                Phase            `json:"phase,omitempty" doc:"One of forming, active, shrinking or removing."`
	Available            bool             `json:"available" doc:"Whether the Kubernetes API is reachable at the endpoint."`
	Ready                bool             `json:"ready" doc:"Whether the API and control plane are ready and all expected machines are healthy. The Ready condition also covers add-ons."`
	APIReady             bool             `json:"apiReady" doc:"Whether the Kubernetes API's /readyz check passes."`
	ControlPlaneReady    bool             `json:"controlPlaneReady" doc:"Whether all control-plane machines are ready, apart from their API servers, and etcd has quorum."`
	Machines             MachineCounts    `json:"machines" doc:"Machine counts."`
	KubernetesVersion    string           `json:"kubernetesVersion,omitempty" doc:"The running Kubernetes version."`
	TalosVersion         string           `json:"talosVersion,omitempty" doc:"The running Talos version."`
	ControlPlaneEndpoint string           `json:"controlPlaneEndpoint,omitempty" doc:"The effective endpoint: the one in the spec, or the derived one."`
	LoadBalancerAddress  string           `json:"loadBalancerAddress,omitempty" doc:"The address of the load balancer of a control plane on VMs. The certificates are valid for it even if it is not the endpoint. Read-only."`
	ServiceAccountIssuer string           `json:"serviceAccountIssuer,omitempty" doc:"The cluster's first endpoint, which remains the issuer and audience of service account tokens. Unset until the endpoint changes. Read-only."`
	ConfigContract       string           `json:"configContract,omitempty" doc:"The minor Talos version whose defaults machine configurations keep after upgrades. If unset, it is that of spec.talosVersion. Read-only."`
	Customized           bool             `json:"customized,omitempty" doc:"Whether spec.extensions and spec.kernelArgs determine the schematic. It stays true when they are removed, so that the machines lose them too. Read-only."`
	Addons               []AddonStatus    `json:"addons,omitempty" doc:"The health of the plugins and add-ons. Read-only."`
	ObservedAddons       string           `json:"observedAddons,omitempty" doc:"An opaque digest of the add-ons that the AddonsNotReady condition refers to. Read-only."`
	Scheduling           Scheduling       `json:"scheduling,omitempty" doc:"Where pods run unless a patch sets cluster.allowSchedulingOnControlPlanes: workers, or all once the cluster has run without workers. Read-only."`
	Rotation             *Rotation        `json:"rotation,omitempty" doc:"The current or latest rotation of the CAs, keys and tokens. Read-only."`
	Halts                []Halt           `json:"halts,omitempty" doc:"The updates, restarts and removals that have stopped to protect workloads."`
	Conditions           []meta.Condition `json:"conditions,omitempty" doc:"Observations of the tenant's state, including Ready."`
	ObservedGeneration   int64            `json:"observedGeneration,omitempty" doc:"The metadata.generation that the Ready condition was computed from."`
	ObservedInputs       string           `json:"observedInputs,omitempty" doc:"An opaque digest of the spec, node groups and config patches that the Applied condition refers to."`
}
