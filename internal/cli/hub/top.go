package hub

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) topCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "stream [NAME]",
		Short: "Show the throughput, errors, CPU and memory of streams",
		Long: `Show stream metrics. On a terminal the table refreshes until interrupted; otherwise it is printed once.
Rates are computed from the last two reports, which nodes send every 15 seconds and on changes.
TREND shows the output rate during the last three minutes, with ! where a failing stream sent nothing.
OLDEST is the age of the oldest unfinished message. BUFFERED and DEAD count the messages on the node's disk.
Failures are listed below the table.`,
		Example: "  freehold top streams\n  freehold top streams --node local --sort cpu",
		Args:    cmdutil.MaxArgs(1),
	}
	var emptyRow topRow // every row has the same sort keys
	keys := slices.Sorted(maps.Keys(emptyRow.sortKeys()))
	interval := cmd.Flags().Duration("interval", 2*time.Second, "refresh interval")
	sortBy := cmd.Flags().String("sort", "name", "sort key: "+strings.Join(keys, ", "))
	cmdutil.CompleteFlag(cmd, "sort", keys...)
	return a.Action(cmd, "Node", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if !slices.Contains(keys, *sortBy) {
			return cmdutil.Usagef("--sort must be one of %s", strings.Join(keys, ", "))
		}
		if *interval < 100*time.Millisecond {
			return cmdutil.Usagef("--interval must be at least 100ms")
		}
		return a.top(ctx, c.Hub(), &topView{node: t.Parent, stream: t.Name, sortBy: *sortBy}, *interval)
	})
}

type topView struct {
	node, stream, sortBy string
	rows                 []topRow
}

// trendLength is the number of periods in the TREND column.
const trendLength = 12

type topRow struct {
	stream  hubv1.Stream
	metrics *hubv1.StreamMetrics // nil until reported
	history []hubv1.MetricsPoint
}

// cpu returns the cores used in the latest period, or -1 if unknown.
func (r *topRow) cpu() float64 {
	if len(r.history) == 0 {
		return -1
	}
	return r.history[len(r.history)-1].CPUCores
}

func (r *topRow) name() string { return hubv1.StreamName(r.stream.NodeID, r.stream.StreamID) }

// sortKeys returns the row's value for each --sort key. Rows sort by descending value, then name.
func (r *topRow) sortKeys() map[string]float64 {
	m := cmp.Or(r.metrics, &hubv1.StreamMetrics{})
	return map[string]float64{
		"name": 0, // all rows tie, so their names decide
		"in":   m.InputPerSecond, "out": m.OutputPerSecond, "errors": m.ErrorsPerSecond,
		"cpu": r.cpu(), "memory": float64(m.MemoryBytes),
		"buffered": float64(m.Backlog.Buffer.Messages), "dead": float64(m.Backlog.DeadLetters.Messages),
	}
}

func (a *app) top(ctx context.Context, h client.Hub, v *topView, interval time.Duration) error {
	screen := ui.NewScreen(a.Out, a.Getenv)
	warn := a.RetryWarner()
	for first := true; ; first = false {
		err := v.read(ctx, h)
		switch {
		case !first && client.IsTransient(err):
			// Erase the table first. The warning moves the cursor, so a later Draw would erase
			// the wrong lines.
			screen.Draw(nil)
			warn(err)
		case err != nil:
			return err
		case !screen.IsTerminal():
			screen.Println(strings.Join(v.lines(screen, a.Now(), 0), "\n"))
			return nil
		default:
			_, height := screen.Size()
			screen.Draw(v.lines(screen, a.Now(), height))
		}
		if err := cmdutil.Sleep(ctx, interval); err != nil {
			return err
		}
	}
}

// read fetches the streams and their metrics.
func (v *topView) read(ctx context.Context, h client.Hub) error {
	streams, err := listStreams(ctx, h, v.node)
	if err != nil {
		return err
	}
	rows := make([]topRow, 0, len(streams))
	for _, s := range streams {
		selected := v.stream == "" || s.StreamID == v.stream
		present := desiredOf(&s).State != hubv1.StateAbsent || s.Observed.HoldsMessages()
		if selected && present {
			rows = append(rows, topRow{stream: s})
		}
	}
	if v.stream != "" && len(rows) == 0 {
		return resource.NotFound("stream", hubv1.StreamName(v.node, v.stream))
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(8)
	for i := range rows {
		g.Go(func() (err error) {
			r := &rows[i]
			r.metrics, err = streamMetrics(ctx, h, r.stream.NodeID, r.stream.StreamID)
			if err != nil || r.metrics == nil {
				return err
			}
			r.history, err = streamHistory(ctx, h, r.stream.NodeID, r.stream.StreamID)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	v.update(rows)
	return nil
}

// update replaces the rows and sorts them.
func (v *topView) update(rows []topRow) {
	slices.SortFunc(rows, func(a, b topRow) int {
		return cmp.Or(cmp.Compare(b.sortKeys()[v.sortBy], a.sortKeys()[v.sortBy]), strings.Compare(a.name(), b.name()))
	})
	v.rows = rows
}

// lines renders the table to fit height, or in full if height is 0.
func (v *topView) lines(screen *ui.Screen, now time.Time, height int) []string {
	var t ui.Table
	t.Add("NODE", "STREAM", "STATE", "IN/S", "OUT/S", "TREND", "ERR/S", "IN", "OUT", "ERRORS",
		"FAILED", "OLDEST", "BUFFERED", "DEAD", "CPU", "MEMORY", "RESTARTS", "UP", "SEEN")
	states := map[hubv1.ConvergenceState]int{}
	for i := range v.rows {
		r := &v.rows[i]
		states[r.stream.Convergence]++
		t.Add(r.cells(now)...)
	}
	lines := strings.Split(strings.TrimSuffix(t.Flush(), "\n"), "\n")
	// Leave one line for the summary and one for the cursor. The table leaves one more for a failure.
	maxLines := height - 2
	maxTableLines := maxLines - 1
	if maxTableLines > 1 && len(lines) > maxTableLines {
		shown := maxTableLines - 1
		hidden := len(lines) - shown
		lines = append(lines[:shown], fmt.Sprintf("… and %d more", hidden))
	}
	lines[0] = screen.Paint(ui.Bold, lines[0])
	for i := range v.rows {
		r := &v.rows[i]
		hasRoom := height == 0 || len(lines) < maxLines
		if hasRoom && failureOf(r.stream.Observed) != "" {
			oneLine := strings.Join(strings.Fields(r.stream.Observed.Failure.Message), " ")
			lines = append(lines, screen.Paint(ui.Red, "! "+r.name()+": "+oneLine))
		}
	}
	summary := ui.Count(len(v.rows), "stream") + statesText(states)
	return append([]string{summary}, lines...)
}

// statesText formats counts by convergence, each preceded by a comma.
func statesText(states map[hubv1.ConvergenceState]int) string {
	text := ""
	for _, s := range []hubv1.ConvergenceState{
		hubv1.ConvergenceInSync, hubv1.ConvergenceApplying, hubv1.ConvergencePending,
		hubv1.ConvergenceDegraded, hubv1.ConvergenceBlocked, hubv1.ConvergenceUnknown,
	} {
		if n := states[s]; n > 0 {
			text += fmt.Sprintf(", %d %s", n, s)
		}
	}
	return text
}

func (r *topRow) cells(now time.Time) []string {
	state := string(r.stream.Convergence)
	observed := r.stream.Observed
	notRunning := observed != nil && observed.State != hubv1.StateRunning
	if r.stream.Convergence == hubv1.ConvergenceInSync && notRunning {
		state = string(observed.State) // explains why there is no traffic
	}
	head := []string{r.stream.NodeID, r.stream.StreamID, state}
	m := r.metrics
	if m == nil {
		const metricColumns = 16 // IN/S through SEEN
		return append(head, make([]string, metricColumns)...)
	}
	cpu := ""
	if r.cpu() >= 0 {
		cpu = percent(r.cpu())
	}
	trend, _ := sparkline(r.history[max(0, len(r.history)-trendLength):], outputRate)
	traffic := []string{
		formatRate(m.InputPerSecond), formatRate(m.OutputPerSecond), trend, formatRate(m.ErrorsPerSecond),
		formatCount(m.InputMessages), formatCount(m.OutputMessages), formatCount(m.Errors),
	}
	process := []string{cpu, ui.Bytes(m.MemoryBytes), fmt.Sprint(m.Restarts), ui.Age(ui.Seconds(m.UptimeSeconds)), ui.Since(*m.ReportedAt, now) + " ago"}
	return slices.Concat(head, traffic, messageCells(&m.Metrics), process)
}

// formatRate formats a per-second rate.
func formatRate(perSecond float64) string {
	switch {
	case perSecond == 0:
		return "0"
	case perSecond < 10:
		return fmt.Sprintf("%.1f", perSecond)
	}
	return formatCount(int64(perSecond))
}

// formatCount abbreviates a count: 950, 12.3k, 4.5M.
func formatCount(n int64) string {
	switch {
	case n < 10_000:
		return fmt.Sprint(n)
	case n < 1_000_000:
		return fmt.Sprintf("%.1fk", float64(n)/1e3)
	case n < 1_000_000_000:
		return fmt.Sprintf("%.1fM", float64(n)/1e6)
	}
	return fmt.Sprintf("%.1fG", float64(n)/1e9)
}
