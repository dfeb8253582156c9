package cli

import (
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/cli/ui"
)

// describeFailover adds whether the region can absorb the loss of any one host. It adds nothing unless a VM asks for failover.
func describeFailover(d *ui.Description, plan *atlasv1.FailoverPlan) {
	if plan == nil || plan.Protected+plan.AtRisk == 0 {
		return
	}
	var atRisk [][]string
	unprotected := 0
	for _, host := range plan.Hosts {
		unprotected += len(host.Unprotected)
		for _, vm := range host.AtRisk {
			atRisk = append(atRisk, []string{host.Name, vm.Name, vm.Message})
		}
	}
	text := fmt.Sprintf("The region can absorb the loss of any one host: %s with failover would start on another.\n", countVMs(plan.Protected))
	if plan.AtRisk > 0 {
		text = fmt.Sprintf("Warning: the region cannot absorb the loss of some hosts: %d of %s with failover would stay down.\n",
			plan.AtRisk, countVMs(plan.Protected+plan.AtRisk))
		text += ui.FormatTable([]string{"LOST HOST", "VM", "CAUSE"}, atRisk[:min(len(atRisk), maxProblems)])
	}
	if omitted := len(atRisk) - maxProblems; omitted > 0 {
		text += fmt.Sprintf("and %d more\n", omitted)
	}
	if unprotected > 0 {
		text += fmt.Sprintf("%s without failover would stay down; see 'freehold describe host NAME'.\n", countVMs(unprotected))
	}
	d.Section("Failover", text)
}

func countVMs(n int) string {
	if n == 1 {
		return "1 VM"
	}
	return fmt.Sprintf("%d VMs", n)
}
