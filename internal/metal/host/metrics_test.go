package host

import (
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// A host acts on the loss of its server, so a scrape must not pass for contact with it.
func TestScrapeIsNoContactWithServer(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		running := &vm.Record{Status: vm.Status{State: metalv1.StateRunning}}
		service := newService(t, openStore(t), &fakeHost{}, vms{running, running, {}})
		<-time.After(time.Minute)
		const want = `
# HELP freehold_host_unattended_seconds Time since the server last asked for the host's status, or since metald started.
# TYPE freehold_host_unattended_seconds gauge
freehold_host_unattended_seconds 60
# HELP freehold_host_vms Number of VMs, by observed state.
# TYPE freehold_host_vms gauge
freehold_host_vms{state="failed"} 0
freehold_host_vms{state="running"} 2
freehold_host_vms{state="stopped"} 0
freehold_host_vms{state="unknown"} 1
`
		for range 2 {
			if err := testutil.CollectAndCompare(service, strings.NewReader(want), "freehold_host_unattended_seconds", "freehold_host_vms"); err != nil {
				t.Error(err)
			}
		}
	})
}
