package hub

import (
	"context"
	"fmt"
	"math"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

// provedHealthy reports whether the stream is in sync with a version that has proved healthy.
func provedHealthy(s *hubv1.Stream) bool {
	return s.Convergence == hubv1.ConvergenceInSync && s.HealthyConfigVersion == desiredOf(s).ConfigVersion
}

// healthConditions returns the Healthy condition of a stream that should run, and the conditions
// that its node reported.
func healthConditions(s *hubv1.Stream) []meta.Condition {
	o := s.Observed
	if o == nil {
		return nil
	}
	var all []meta.Condition
	if d := desiredOf(s); d.State == hubv1.StateRunning {
		c := meta.Condition{Type: conditionHealthy, Status: meta.ConditionFalse, LastTransitionTime: o.ReportedAt}
		switch {
		case provedHealthy(s):
			c.Status = meta.ConditionTrue
			c.Reason, c.Message = "verified", d.ConfigVersion+" has proved healthy"
		case s.Convergence == hubv1.ConvergenceInSync:
			c.Reason = "unverified"
			c.Message = d.ConfigVersion + " has not proved healthy yet"
		default:
			c.Reason = string(s.Convergence)
			c.Message = "the stream is not in sync"
			c.LastTransitionTime = s.ConvergenceSince
		}
		all = append(all, c)
	}
	for _, c := range o.Conditions {
		all = append(all, meta.Condition{Type: c.Type, Status: meta.ConditionTrue, Message: c.Message, LastTransitionTime: o.ReportedAt})
	}
	return all
}

// summary returns the convergence, followed by its reason and the node's conditions.
func summary(s *hubv1.Stream) string {
	var details []string
	if s.ConvergenceReason != "" {
		details = append(details, s.ConvergenceReason)
	}
	if s.Observed != nil {
		for _, c := range s.Observed.Conditions {
			details = append(details, c.Type)
		}
	}
	if len(details) == 0 {
		return string(s.Convergence)
	}
	return fmt.Sprintf("%s (%s)", s.Convergence, strings.Join(details, ", "))
}

// configSummary returns the desired config version and, if the node runs another, that one too.
func configSummary(s *hubv1.Stream) string {
	desired := desiredOf(s).ConfigVersion
	if o := s.Observed; o != nil && o.State == hubv1.StateRunning && desired != "" && o.ConfigVersion != desired {
		return fmt.Sprintf("%s (running %s)", desired, o.ConfigVersion)
	}
	return desired
}

func describeComponents(d *ui.Description, components []hubv1.ComponentHealth) {
	if len(components) == 0 {
		return
	}
	var rows [][]string
	for _, c := range components {
		name := c.Path
		if c.Label != "" {
			name += " (" + c.Label + ")"
		}
		var health string
		switch {
		case c.Healthy:
			health = "healthy"
		case c.Connected != nil && !*c.Connected:
			health = "disconnected"
		default:
			health = "failing"
		}
		lastError := c.LastError
		if c.LastErrorAt != nil {
			lastError = ui.Since(*c.LastErrorAt, d.Now) + " ago: " + lastError
		}
		rows = append(rows, []string{name, c.Type, health, formatCount(c.Messages), formatCount(c.Errors), lastError})
	}
	d.Table("Components", []string{"PATH", "TYPE", "HEALTH", "MESSAGES", "ERRORS", "LAST ERROR"}, rows)
}

// streamHistory returns a stream's metrics history, or nil if the stream is gone.
func streamHistory(ctx context.Context, h client.Hub, node, stream string) ([]hubv1.MetricsPoint, error) {
	history, err := h.MetricsHistory(ctx, node, stream)
	if client.IsNotFound(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return history.Items, nil
}

func describeHistory(d *ui.Description, points []hubv1.MetricsPoint) {
	if len(points) < 2 {
		return
	}
	section := &ui.Description{}
	perSecond := func(v float64) string { return formatRate(v) + "/s" }
	graph := func(name string, format func(float64) string, value func(hubv1.MetricsPoint) float64) {
		line, peak := sparkline(points, value)
		section.Field(name, line+"  peak "+format(peak))
	}
	graph("Output", perSecond, outputRate)
	graph("Errors", perSecond, func(p hubv1.MetricsPoint) float64 { return p.ErrorsPerSecond })
	graph("CPU", percent, func(p hubv1.MetricsPoint) float64 { return p.CPUCores })
	graph("Memory", func(v float64) string { return ui.Bytes(max(1, int64(v))) }, func(p hubv1.MetricsPoint) float64 { return float64(p.MemoryBytes) })
	start := points[0].Time.Add(-ui.Seconds(points[0].Seconds))
	d.Section("History (last "+ui.Since(start, d.Now)+")", section.String())
}

func outputRate(p hubv1.MetricsPoint) float64 { return p.OutputPerSecond }

func percent(cores float64) string { return fmt.Sprintf("%.0f%%", 100*cores) }

// sparkline draws one bar for each point, scaled to the peak value. A zero is drawn as "_" or, if
// the stream was failing, as "!".
func sparkline(points []hubv1.MetricsPoint, value func(hubv1.MetricsPoint) float64) (line string, peak float64) {
	bars := []rune("_▁▂▃▄▅▆▇█")
	for _, p := range points {
		peak = max(peak, value(p))
	}
	drawn := make([]rune, len(points))
	for i, p := range points {
		switch v := value(p); {
		case v > 0:
			height := math.Ceil(v / peak * float64(len(bars)-1))
			drawn[i] = bars[int(height)]
		case p.Failing:
			drawn[i] = '!'
		default:
			drawn[i] = bars[0]
		}
	}
	return string(drawn), peak
}

// completionText describes a job that has completed. It returns "" for other streams, and if the
// server is unreachable.
func completionText(ctx context.Context, h client.Hub, node, stream string) string {
	s, err := h.Stream(ctx, node, stream)
	if err != nil || s.Observed == nil || s.Observed.State != hubv1.StateCompleted {
		return ""
	}
	// The server stores a report's state just before its metrics, so wait briefly for the final counts.
	for range 10 {
		m, err := streamMetrics(ctx, h, node, stream)
		if err != nil {
			break
		}
		if m != nil && !m.ReportedAt.Before(s.Observed.ReportedAt) {
			return fmt.Sprintf(", completed (%s in, %d out, %s)", ui.Count(int(m.InputMessages), "message"), m.OutputMessages, ui.Count(int(m.Errors), "error"))
		}
		if cmdutil.Sleep(ctx, 100*time.Millisecond) != nil {
			break
		}
	}
	return ", completed"
}
