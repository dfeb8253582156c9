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
	ReadBytes       int64 `json:"read_bytes" doc:"Bytes that the guest has read."`
	WriteBytes      int64 `json:"write_bytes" doc:"Bytes that the guest has written."`
	ReadOperations  int64 `json:"read_operations" doc:"Completed read requests."`
	WriteOperations int64 `json:"write_operations" doc:"Completed write requests."`
}

// NetworkUsage counts the Ethernet frames that the guest has received and sent.
type NetworkUsage struct {
	ReceivedBytes   uint64 `json:"received_bytes" doc:"Bytes in the Ethernet frames that the guest has received."`
	SentBytes       uint64 `json:"sent_bytes" doc:"Bytes in the Ethernet frames that the guest has sent."`
	ReceivedPackets uint64 `json:"received_packets" doc:"Ethernet frames that the guest has received."`
	SentPackets     uint64 `json:"sent_packets" doc:"Ethernet frames that the guest has sent."`
}
