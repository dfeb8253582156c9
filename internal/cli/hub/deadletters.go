package hub

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

// storedMessages identifies the messages that a node stores for a stream, or those with the given IDs.
type storedMessages struct {
	hub          client.Hub
	node, stream string
	ids          []int64
}

func (m storedMessages) String() string { return "stream " + hubv1.StreamName(m.node, m.stream) }

// messagesCommand sets up a command whose arguments are NODE/STREAM [ID...].
func (a *app) messagesCommand(cmd *cobra.Command, run func(context.Context, storedMessages) error) *cobra.Command {
	scope := a.ScopeFlags(cmd, "Node")
	cmd.ValidArgsFunction = a.CompleteNames("stream", scope)
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		if len(args) == 0 || args[0] == "" || strings.HasSuffix(args[0], "/") {
			return cmdutil.Usagef("a stream is required: use NODE/STREAM")
		}
		t, err := a.Resolve(ctx, "stream", args[0], scope)
		if err != nil {
			return err
		}
		m := storedMessages{hub: c.Hub(), node: t.Parent, stream: t.Name}
		for _, arg := range args[1:] {
			id, err := strconv.ParseInt(arg, 10, 64)
			if err != nil || id < 1 {
				return cmdutil.Usagef("ID must be a positive number, not %q", arg)
			}
			m.ids = append(m.ids, id)
		}
		m.ids = slices.Compact(slices.Sorted(slices.Values(m.ids)))
		return run(ctx, m)
	})
	return cmd
}

func (a *app) getDeadLettersCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "dead-letters NODE/STREAM [ID]", Aliases: []string{"dead-letter"},
		Short: "List the messages that a stream could not deliver, or show one",
		Long: `List a stream's dead letters, oldest first, or show one in full. They are fetched from the node,
which requires the edit role and is audited. Unprintable characters are escaped; -o raw writes the exact
content to a file or pipe.`,
		Example: "  freehold get dead-letters local/orders\n  freehold get dead-letters local/orders 17 -o raw > message.bin",
		Args:    cmdutil.MaxArgs(2),
	}
	output := a.FormatFlag(cmd, "wide", "name", "raw")
	after := cmd.Flags().Int64("after", 0, "list only dead letters with a higher ID")
	limit := cmd.Flags().Int("limit", hubv1.MaxDeadLetterPage, "maximum number of results, or 0 for all")
	return a.messagesCommand(cmd, func(ctx context.Context, m storedMessages) error {
		switch {
		case len(m.ids) > 0:
			return a.showDeadLetter(ctx, m, output)
		case output.Format == "raw":
			return cmdutil.Usagef("-o raw requires an ID")
		case *after < 0 || *limit < 0:
			return cmdutil.Usagef("--after and --limit must not be negative")
		}
		return a.listDeadLetters(ctx, m, output, *after, *limit)
	})
}

func (a *app) listDeadLetters(ctx context.Context, m storedMessages, output *cmdutil.Output, after int64, limit int) error {
	header := cmdutil.Row{Name: "dead letters", Cells: []string{"ID", "AGE", "STAGE", "CONTENT", "ERROR"}, Wide: []string{"ATTEMPTS", "BYTES"}}
	var rows []cmdutil.Row
	for {
		size := hubv1.MaxDeadLetterPage
		if limit > 0 {
			size = min(size, limit-len(rows))
		}
		page, err := m.hub.DeadLetters(ctx, m.node, m.stream, after, size)
		if err != nil {
			return err
		}
		for _, l := range page.Items {
			rows = append(rows, a.deadLetterRow(l, output.Format == "wide"))
		}
		if page.Next <= after {
			return output.PrintRows(header, rows)
		}
		after = page.Next
		if len(rows) == limit {
			err := output.PrintRows(header, rows)
			a.Notef("Showing %d of %d. For more, use --after %d or --limit 0.\n", len(rows), page.Total, after)
			return err
		}
	}
}

func (a *app) deadLetterRow(l hubv1.DeadLetter, wide bool) cmdutil.Row {
	const previewWidth = 40
	preview := l.Preview
	if runes := []rune(preview); !wide && len(runes) > previewWidth {
		preview = string(runes[:previewWidth]) + "…"
	}
	id := fmt.Sprint(l.ID)
	return cmdutil.Row{
		Name: id, Value: l,
		Cells: []string{id, ui.Since(l.FailedAt, a.Now()), l.Stage, preview, l.Error},
		Wide:  []string{fmt.Sprint(l.Attempts), fmt.Sprint(l.Size)},
	}
}

func (a *app) showDeadLetter(ctx context.Context, m storedMessages, output *cmdutil.Output) error {
	_, onTerminal := ui.Terminal(a.Out)
	l, err := m.hub.DeadLetter(ctx, m.node, m.stream, m.ids[0])
	switch {
	case err != nil:
		return err
	case output.Format == "raw" && onTerminal:
		a.Printf("%s\n", printableLines(l.Content))
	case output.Format == "raw":
		_, err = a.Out.Write(l.Content)
	case output.Format == "name":
		a.Printf("%d\n", l.ID)
	case output.Structured():
		err = output.Print(l)
	default:
		d := &ui.Description{Now: a.Now()}
		d.Field("ID", fmt.Sprint(l.ID))
		d.Time("Failed", l.FailedAt)
		d.Field("Stage", l.Stage)
		d.Field("Error", l.Error)
		d.Field("Attempts", fmt.Sprint(l.Attempts))
		d.Field("Size", ui.Bytes(l.Size))
		d.Map("Metadata", l.Metadata)
		d.Section("Content", printableLines(l.Content))
		a.Printf("%s", d.String())
	}
	return err
}

func printableLines(content []byte) string {
	lines := strings.Split(string(content), "\n")
	for i, line := range lines {
		lines[i] = hubv1.Printable(line)
	}
	return strings.Join(lines, "\n")
}

// selectionCommand sets up a command that acts on dead letters by ID or with --all.
func (a *app) selectionCommand(cmd *cobra.Command, run func(context.Context, storedMessages, hubv1.MessageSelection) error) *cobra.Command {
	cmd.Use = "dead-letters NODE/STREAM (ID... | --all)"
	cmd.Aliases = []string{"dead-letter"}
	all := cmd.Flags().Bool("all", false, "select all dead letters that exist now")
	return a.messagesCommand(cmd, func(ctx context.Context, m storedMessages) error {
		if *all == (len(m.ids) > 0) {
			return cmdutil.Usagef("specify either IDs or --all")
		}
		return run(ctx, m, hubv1.MessageSelection{IDs: m.ids, All: *all})
	})
}

func (a *app) replayCommand() *cobra.Command {
	return a.selectionCommand(&cobra.Command{
		Short: "Send dead letters through the stream's current pipeline",
		Long: `Move dead letters to the end of the stream's buffer, from where they pass through its current pipeline.
A message that fails again becomes a new dead letter. If the stream is not running, the messages wait.`,
		Example: "  freehold replay dead-letters local/orders 17 18\n  freehold replay dead-letters local/orders --all",
	}, func(ctx context.Context, m storedMessages, sel hubv1.MessageSelection) error {
		change, err := m.hub.ReplayDeadLetters(ctx, m.node, m.stream, sel)
		err = a.reportChange(m, change, "dead letter", "queued for replay", err)
		if change.Stranded {
			a.Notef("No pipeline is running. The messages wait until you start the stream or, if it is a completed job, restart it.\n")
		}
		return err
	})
}

func (a *app) purgeDeadLettersCommand() *cobra.Command {
	cmd := &cobra.Command{
		Short:   "Delete dead letters for good",
		Long:    "Delete dead letters for good. On a terminal, the command asks for confirmation, unless you pass --yes.",
		Example: "  freehold purge dead-letters local/orders 17\n  freehold purge dead-letters local/orders --all",
	}
	a.YesFlag(cmd)
	return a.selectionCommand(cmd, func(ctx context.Context, m storedMessages, sel hubv1.MessageSelection) error {
		count := len(sel.IDs)
		if sel.All && a.Asks() {
			page, err := m.hub.DeadLetters(ctx, m.node, m.stream, 0, 1)
			if err != nil || page.Last == 0 {
				return a.reportChange(m, hubv1.BacklogChange{}, "dead letter", "purged", err)
			}
			count = int(page.Total)
			sel.Through = page.Last // spares those that arrive while the question waits
		}
		if err := a.confirmPurge(ctx, m, ui.Count(count, "dead letter")); err != nil {
			return err
		}
		change, err := m.hub.PurgeDeadLetters(ctx, m.node, m.stream, sel)
		return a.reportChange(m, change, "dead letter", "purged", err)
	})
}

func (a *app) purgeBufferCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "buffer NODE/STREAM",
		Short: "Delete the buffered messages of a stream that is stopped or removed",
		Long: `Delete a stream's buffered messages for good. The stream must not be running a pipeline. The files of
Bento's sqlite buffer are no longer tracked afterwards, but keep their content.
On a terminal, the command asks for confirmation, unless you pass --yes.`,
		Example: "  freehold purge buffer local/orders",
		Args:    cmdutil.MaxArgs(1),
	}
	a.YesFlag(cmd)
	return a.messagesCommand(cmd, func(ctx context.Context, m storedMessages) error {
		if err := a.confirmPurge(ctx, m, "all buffered messages"); err != nil {
			return err
		}
		change, err := m.hub.PurgeBuffer(ctx, m.node, m.stream)
		return a.reportChange(m, change, "buffered message", "purged", err)
	})
}

func (a *app) confirmPurge(ctx context.Context, m storedMessages, what string) error {
	if !a.Asks() {
		return nil
	}
	if err := a.Ask(ctx, fmt.Sprintf("This will delete %s of %s for good. Continue?", what, m)); err != nil {
		return fmt.Errorf("nothing was purged: %w", err)
	}
	return nil
}

// reportChange prints what a replay or purge did. It returns its error, or one for IDs that did not exist.
func (a *app) reportChange(m storedMessages, change hubv1.BacklogChange, noun, outcome string, err error) error {
	if err == nil || change.Messages > 0 {
		a.Printf("%s: %s %s\n", m, ui.Count(int(change.Messages), noun), outcome)
	}
	if missing := len(m.ids) - int(change.Messages); err == nil && missing > 0 {
		return fmt.Errorf("%s not found", ui.Count(missing, noun))
	}
	return err
}
