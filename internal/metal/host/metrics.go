package host

import (
	"cmp"
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	metalv1 "freehold.dev/freehold/api/metal"
)

const collectTimeout = 5 * time.Second

func describe(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("freehold_host_"+name, help, labels, nil)
}

var (
	infoDesc        = describe("info", "The host's software. The value is always 1.", "version", "qemu", "kernel", "accelerator")
	unattendedDesc  = describe("unattended_seconds", "Time since the server last asked for the host's status, or since metald started.")
	capacityDesc    = describe("capacity", "What the host offers to VMs.", "resource")
	availableDesc   = describe("available", "The part of the capacity that is not reserved.", "resource")
	vmsDesc         = describe("vms", "Number of VMs, by observed state.", "state")
	faultsDesc      = describe("faults", "Number of faults that keep the host from being ready.")
	silentPeersDesc = describe("silent_mesh_peers", "Number of other hosts that do not respond on the mesh.")
)

// Describe implements [prometheus.Collector].
func (s *Service) Describe(descs chan<- *prometheus.Desc) {
	for _, desc := range []*prometheus.Desc{infoDesc, unattendedDesc, capacityDesc, availableDesc, vmsDesc, faultsDesc, silentPeersDesc} {
		descs <- desc
	}
}

// Collect implements [prometheus.Collector]. Unlike [Service.Report], it does not count as contact with the server.
func (s *Service) Collect(metrics chan<- prometheus.Metric) {
	gauge := func(desc *prometheus.Desc, value float64, labels ...string) {
		metrics <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, value, labels...)
	}
	versions := s.Versions()
	gauge(infoDesc, 1, versions["metald"], versions["qemu"], versions["kernel"], versions["accelerator"])
	gauge(unattendedDesc, s.Unattended().Seconds())

	ctx, cancel := context.WithTimeout(context.Background(), collectTimeout)
	defer cancel()
	status, err := s.status(ctx)
	if err != nil {
		metrics <- prometheus.NewInvalidMetric(capacityDesc, err)
		return
	}
	gauge(faultsDesc, float64(len(status.Faults)))
	gauge(silentPeersDesc, float64(len(status.SilentPeers)))
	for desc, c := range map[*prometheus.Desc]metalv1.Capacity{capacityDesc: status.Total, availableDesc: status.Available} {
		gauge(desc, float64(c.CPUMillicores)/1000, "cpu_cores")
		gauge(desc, float64(c.MemoryMiB<<20), "memory_bytes")
		gauge(desc, float64(c.StorageMiB<<20), "storage_bytes")
		gauge(desc, float64(c.VirtualMachineCount), "vms")
	}
	states := map[metalv1.State]int{metalv1.StateRunning: 0, metalv1.StateStopped: 0, metalv1.StateFailed: 0}
	for _, r := range status.VirtualMachines {
		states[cmp.Or(r.Status.State, metalv1.StateUnknown)]++
	}
	for state, n := range states {
		gauge(vmsDesc, float64(n), string(state))
	}
}
