package hub

import (
	"fmt"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/cli/ui"
)

// comparisonTable shows the figures behind the verdicts of a rollout. It omits nodes that have
// neither a baseline nor failed messages, and returns "" if none remain.
func comparisonTable(comparisons []hubv1.RolloutComparison) string {
	var rows [][]string
	for _, c := range comparisons {
		if c.Before.Finished() == 0 && c.After.Failed == 0 {
			continue
		}
		counts := func(before, after int64) string {
			return fmt.Sprintf("%d/%d → %d/%d", before, c.Before.Finished(), after, c.After.Finished())
		}
		rows = append(rows, []string{
			c.Node, fmt.Sprintf("%.2f → %.2f", c.Before.ReceivedPerSecond, c.After.ReceivedPerSecond),
			counts(c.Before.Delivered, c.After.Delivered), counts(c.Before.Failed, c.After.Failed), string(c.Verdict),
		})
	}
	if len(rows) == 0 {
		return ""
	}
	return ui.FormatTable([]string{"NODE", "RECEIVED/S", "DELIVERED", "FAILED", "VERDICT"}, rows)
}
