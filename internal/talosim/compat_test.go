package talosim_test

import (
	"strings"
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"

	"freehold.dev/freehold/internal/talosim"
)

func TestOlderMediaRejectNewerDocuments(t *testing.T) {
	addresses, err := talosim.FreeAddresses(1)
	if err != nil {
		t.Fatal(err)
	}
	m, err := newSim(t, "").Add(talosim.MachineSpec{Address: addresses[0], TalosVersion: "1.11.5"})
	if err != nil {
		t.Fatal(err)
	}
	c := dialInsecure(t, m.Address())
	waitStage(t, c, runtime.MachineStageMaintenance, true)
	_, err = c.ApplyConfiguration(timeoutCtx(t), applyRequest(newTenant(t, "prod", m.Address()).config(t, machine.TypeWorker)))
	if err == nil || !strings.Contains(err.Error(), `"HostnameConfig" "v1alpha1": not registered`) {
		t.Errorf("ApplyConfiguration = %v", err)
	}
}
