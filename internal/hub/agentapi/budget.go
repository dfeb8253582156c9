package agentapi

import (
	"time"

	"freehold.dev/freehold/internal/kernel/rest"
)

// The change log keeps every write for a day, so each node has a budget of KiB to write. Heartbeats
// write nothing.
const (
	budgetBurst  = 20_000
	budgetRefill = time.Second / 20
	// commandCredit is added to the budget for each command, so that the reports that an operator's
	// changes cause are not throttled.
	commandCredit = 16
	// nodeWriteCost is about the size of the largest node record.
	nodeWriteCost = 50
)

// checkBudget returns a 429 problem if the credential has used up its write budget.
func (s *service) checkBudget(credential string) error {
	if after := s.budget.Delay(credential); after > 0 {
		return rest.TooMany(after, "node reports changes too often; try again later")
	}
	return nil
}
