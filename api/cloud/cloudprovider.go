package cloud

// NodeLabelHost is the label of a Kubernetes Node that names the host of its VM.
const NodeLabelHost = "topology.freehold.dev/host"

// Conditions of a tenant on VMs. Each is True if the server does not provide what the cluster has
// requested, or has something to point out about it.
const (
	ConditionVolumesDegraded       = "VolumesDegraded"
	ConditionLoadBalancersDegraded = "LoadBalancersDegraded"
	ConditionTopologyDegraded      = "TopologyDegraded"
)

// Reasons of those conditions.
const (
	ReasonFailing        = "Failing"        // the tenant is not Ready
	ReasonNeedsAttention = "NeedsAttention" // the tenant can be Ready
)

// The CSI driver for the server's volumes.
const (
	// CSIDriver is the driver's name, and the provisioner of its StorageClass.
	CSIDriver = "csi.freehold.dev"
	// CSINodePlugin names the binary and the image of the node plugin.
	CSINodePlugin = "freehold-csi"
	// HostRegistry is the registry name under which a machine pulls images from the host of its VM.
	HostRegistry = "host.freehold.internal"
)
