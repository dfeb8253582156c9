// Package atlas defines the wire types of the Atlas API: VM hosts, images, virtual machines and their
// addresses, snapshots and migrations. Import it as atlasv1.
package atlas

import "strings"

// Finalizer is removed from an Atlas object once nothing of it remains on hosts or in the blob store.
const Finalizer = "freehold.dev/atlas"

// LabelOwner identifies who manages a VM or reserved address through the OpenTofu provider. If the
// object belongs to a tenant, the value is the tenant's UID.
const LabelOwner = "freehold.dev/owner"

// LabelCheck marks the temporary objects of "freehold check hosts". Its value identifies the run.
const LabelCheck = "freehold.dev/check"

// CheckPrefix returns the start of the names of the objects that a run of "freehold check hosts" creates.
func CheckPrefix(runID string) string { return "check-" + runID + "-" }

// BelongsToCheck reports whether an object is a temporary one of "freehold check hosts". It requires both
// [LabelCheck] and that run's [CheckPrefix], because the label may have been copied to another object.
func BelongsToCheck(name string, labels map[string]string) bool {
	runID := labels[LabelCheck]
	return runID != "" && strings.HasPrefix(name, CheckPrefix(runID))
}

// Resources is an amount of CPU, memory and disk.
type Resources struct {
	CPUMillicores int64 `json:"cpuMillicores,omitempty" doc:"CPU in thousandths of a CPU."`
	MemoryMiB     int64 `json:"memoryMiB,omitempty" doc:"Memory in MiB."`
	DiskMiB       int64 `json:"diskMiB,omitempty" doc:"Disk space in MiB."`
}

// Add returns the sum of r and other.
func (r Resources) Add(other Resources) Resources {
	return Resources{r.CPUMillicores + other.CPUMillicores, r.MemoryMiB + other.MemoryMiB, r.DiskMiB + other.DiskMiB}
}

// Max returns the larger of each amount in r and other.
func (r Resources) Max(other Resources) Resources {
	return Resources{max(r.CPUMillicores, other.CPUMillicores), max(r.MemoryMiB, other.MemoryMiB), max(r.DiskMiB, other.DiskMiB)}
}

// Progress is the state of a transfer.
type Progress struct {
	Bytes      int64 `json:"bytes" doc:"Bytes transferred so far."`
	TotalBytes int64 `json:"totalBytes,omitempty" doc:"Bytes to transfer. Omitted if unknown."`
}
