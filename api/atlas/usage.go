package atlas

import "time"

// UsageSample is the average usage during a period, of a VM or of all VMs on a host.
type UsageSample struct {
	Start         time.Time `json:"start" doc:"When the period began. It equals the end of the previous sample unless there is a gap."`
	End           time.Time `json:"end" doc:"When the period ended."`
	CPUMillicores int64     `json:"cpuMillicores" doc:"Host CPU used by the guest and QEMU, in thousandths of a CPU."`
	MemoryBytes   int64     `json:"memoryBytes" doc:"Host memory occupied by the guest and QEMU."`
	Disk          *ByteRate `json:"disk,omitempty" doc:"Disk throughput. Omitted if it could not be measured."`
	Network       *ByteRate `json:"network,omitempty" doc:"Network throughput. Omitted if it could not be measured."`
}

// ByteRate is the throughput of a guest's device.
type ByteRate struct {
	In  int64 `json:"in" doc:"Bytes per second that the guest read or received."`
	Out int64 `json:"out" doc:"Bytes per second that the guest wrote or sent."`
}

// UsageHistory is the usage of a VM or a host during the last day.
type UsageHistory struct {
	Time    time.Time     `json:"time" doc:"The server's current time."`
	Samples []UsageSample `json:"samples" doc:"The measured periods, oldest first."`
}

// RegionUsage is the current usage of hosts and their VMs.
type RegionUsage struct {
	Hosts []HostUsage `json:"hosts" doc:"The hosts, sorted by name."`
}

// HostUsage is the current usage of the VMs on a host.
type HostUsage struct {
	Name            string                 `json:"name" doc:"The host's name."`
	Total           *UsageSample           `json:"total,omitempty" doc:"The sum of the host's VMs. Omitted if the host could not be measured."`
	VirtualMachines map[string]UsageSample `json:"virtualMachines,omitempty" doc:"The VMs that ran throughout the measurement, by name."`
	Error           string                 `json:"error,omitempty" doc:"Why the host could not be measured."`
}
