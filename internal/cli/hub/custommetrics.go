package hub

import (
	"fmt"
	"strconv"

	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/cli/ui"
)

func describeCustomMetrics(d *ui.Description, m hubv1.CustomMetrics) {
	var rows [][]string
	for _, s := range m.Series {
		value := strconv.FormatFloat(s.Value, 'g', 15, 64)
		if s.Type == hubv1.SeriesTiming {
			value = fmt.Sprintf("count %d, median %.3gs, p99 %.3gs", s.Timing.Count, s.Timing.P50, s.Timing.P99)
		}
		rows = append(rows, []string{s.Name, string(s.Type), labels.Set(s.Labels).String(), value})
	}
	if len(rows) > 0 {
		d.Table("Custom metrics", []string{"NAME", "TYPE", "LABELS", "VALUE"}, rows)
	}
	if m.DroppedUpdates > 0 || m.OmittedSeries > 0 {
		d.Section("Custom metrics over the limit",
			fmt.Sprintf("%d updates dropped, %d series omitted; use labels with fewer values\n", m.DroppedUpdates, m.OmittedSeries))
	}
}
