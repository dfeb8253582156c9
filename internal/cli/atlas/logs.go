package atlas

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

const logPollInterval = 500 * time.Millisecond

type logFlags struct {
	follow, raw bool
	tail        int
}

func (a *app) logsCommand() *cobra.Command {
	cmd := vmCommand("Print the output of a VM's serial port")
	cmd.Long = `Print what a VM has written to its serial port on its current host, including earlier boots. The VM
may be stopped. With --follow, the output continues across restarts and migrations.`
	cmd.Example = "  freehold logs vm web --tail 20 -f"
	var f logFlags
	cmd.Flags().BoolVarP(&f.follow, "follow", "f", false, "stream new output")
	cmd.Flags().IntVar(&f.tail, "tail", -1, "number of recent lines to print, or -1 for all")
	cmd.Flags().BoolVar(&f.raw, "raw", false, "keep escape sequences and control characters")
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if f.tail < -1 {
			return cmdutil.Usagef("--tail must be at least -1")
		}
		return a.logs(ctx, c, t.Name, f)
	})
}

func (a *app) logs(ctx context.Context, c *client.Client, name string, f logFlags) error {
	var (
		after  string
		unread int64 // of the log as it first was, because a guest may never stop writing
		filter escapeFilter
	)
	warn := a.RetryWarner()
	for {
		page, err := c.VMLog(ctx, name, after, f.tail)
		serverDown := after == "" && client.IsConnect(err)
		switch {
		case f.follow && !serverDown && (client.IsTransient(err) || client.IsConflict(err)):
			warn(err)
		case err != nil:
			return err
		default:
			unread -= page.Skipped + int64(len(page.Data))
			if after == "" {
				unread = page.Remaining
			} else if page.Skipped > 0 {
				a.Notef("Warning: the host has discarded %d bytes of output\n", page.Skipped)
			}
			after = page.Next
			if !f.raw {
				page.Data = filter.plain(page.Data)
			}
			if _, err := a.Out.Write(page.Data); err != nil {
				return fmt.Errorf("write the log: %w", err)
			}
			if !f.follow && min(unread, page.Remaining) <= 0 {
				return nil
			}
			if page.Remaining > 0 {
				continue
			}
		}
		if err := cmdutil.Sleep(ctx, logPollInterval); err != nil {
			return err
		}
	}
}

// escapeFilter removes terminal control from a stream. Firmware and shells send sequences that would
// clear the reader's screen, or make the terminal type a reply.
type escapeFilter int

const (
	inText     escapeFilter = iota
	inEscape                // after ESC
	inSequence              // after ESC [
	inString                // after ESC ] or ESC P
)

func (f *escapeFilter) plain(data []byte) (text []byte) {
	const escape, del = 0x1b, 0x7f
	for _, b := range data {
		switch {
		case b == '\n': // also ends a broken sequence
			*f = inText
			text = append(text, b)
		case b == escape:
			*f = inEscape
		case *f == inText:
			if b == '\t' || (b >= ' ' && b != del) {
				text = append(text, b)
			}
		case *f == inEscape && b == '[':
			*f = inSequence
		case *f == inEscape && (b == ']' || b == 'P'):
			*f = inString
		case *f == inEscape && b >= '0', *f == inSequence && b >= '@', *f == inString && b == '\a':
			*f = inText
		}
	}
	return text
}
