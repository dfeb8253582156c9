package allocate

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

func TestMachineThatTookAnothersAddressDoesNotUnlistIt(t *testing.T) {
	first := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: "10.0.0.2", FormerAddresses: []string{"10.0.0.1"}}}
	second := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: "10.0.0.3", FormerAddresses: []string{"10.0.0.2"}}}
	got := matchAddresses([]*cloud.Machine{first, second}, []string{"10.0.0.1", "10.0.0.2"})
	if got["10.0.0.1"] != first || got["10.0.0.2"] != second {
		t.Errorf("matchAddresses = %v, want each machine at its former address", got)
	}
}
