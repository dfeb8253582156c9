package atlas

// FailoverPlan predicts what would become of the VMs if any one host were lost now. It omits stopped VMs.
type FailoverPlan struct {
	Protected int        `json:"protected" doc:"The number of VMs that would start on another host."`
	AtRisk    int        `json:"atRisk" doc:"The number of VMs that have spec.failover, but would stay down. If it is 0, the region can absorb the loss of any one host."`
	Hosts     []HostLoss `json:"hosts" nullable:"false" doc:"The hosts, sorted by name."`
}

// HostLoss is what would become of the VMs of one host. Each list is sorted by name.
type HostLoss struct {
	Name        string        `json:"name" doc:"The host's name."`
	Protected   []ProtectedVM `json:"protected,omitempty" doc:"The VMs that would start on another host."`
	AtRisk      []VMAtRisk    `json:"atRisk,omitempty" doc:"The VMs that have spec.failover, but would stay down."`
	Unprotected []string      `json:"unprotected,omitempty" doc:"The names of the VMs that would stay down because they do not have spec.failover."`
}

// ProtectedVM is a VM that would fail over.
type ProtectedVM struct {
	Name        string `json:"name" doc:"The VM's name."`
	Destination string `json:"destination" doc:"The host that would take it over. Nothing is reserved there."`
}

// VMAtRisk is a VM that should fail over, but cannot.
type VMAtRisk struct {
	Name    string `json:"name" doc:"The VM's name."`
	Message string `json:"message" doc:"Why it would stay down."`
}
