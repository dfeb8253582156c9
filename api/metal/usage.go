package metal

// Usage is the resource usage of a VM that has a process. Counters only grow while the process
// runs, but can reset whenever the VM starts.
type Usage struct {
	CPUSeconds  float64       `json:"cpu_seconds" doc:"Host CPU time used by the guest and its QEMU process."`
	MemoryBytes int64         `json:"memory_bytes" doc:"Host memory that the guest and its QEMU process occupy now."`
	Disk        *DiskUsage    `json:"disk,omitzero" required:"false" doc:"Omitted if QEMU did not respond in time."`
	Network     *NetworkUsage `json:"network,omitzero" required:"false" doc:"Omitted if the VM's interface is missing."`
}

// DiskUsage counts the guest's completed disk requests.
type DiskUsage struct {
	ReadBytes       int64 `json:"read_bytes"`
	WriteBytes      int64 `json:"write_bytes"`
	ReadOperations  int64 `json:"read_operations"`
	WriteOperations int64 `json:"write_operations"`
}

// NetworkUsage counts the Ethernet frames that the guest has received and sent.
type NetworkUsage struct {
	ReceivedBytes   uint64 `json:"received_bytes"`
	SentBytes       uint64 `json:"sent_bytes"`
	ReceivedPackets uint64 `json:"received_packets"`
	SentPackets     uint64 `json:"sent_packets"`
}
