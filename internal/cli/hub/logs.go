package hub

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

const (
	logPollWait   = 8 * time.Second
	logRetryDelay = 2 * time.Second
	logPageSize   = 1000
)

type logFlags struct {
	follow, timestamps bool
	tail               int
}

func (a *app) logsCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "stream NODE/NAME",
		Short:   "Print a stream's log",
		Long:    "Print a stream's recent log, fetched from its node. Messages from the agent start with \"agent:\".",
		Example: "  freehold logs stream local/orders -f --tail 20 --timestamps",
	}
	var f logFlags
	cmd.Flags().BoolVarP(&f.follow, "follow", "f", false, "stream new lines")
	cmd.Flags().IntVar(&f.tail, "tail", 100, "number of recent lines to print")
	cmd.Flags().BoolVar(&f.timestamps, "timestamps", false, "print the time and source of each line")
	return a.Action(cmd, "Node", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if f.tail < 1 {
			return cmdutil.Usagef("--tail must be positive")
		}
		return a.logs(ctx, c.Hub(), t, f)
	})
}

func (a *app) logs(ctx context.Context, h client.Hub, t resource.Target, f logFlags) error {
	o := client.LogOptions{Limit: f.tail}
	warn := a.RetryWarner()
	for first := true; ; first = false {
		var delay time.Duration
		page, err := h.Logs(ctx, t.Parent, t.Name, o)
		switch {
		case !first && client.IsTransient(err):
			warn(err)
			delay = logRetryDelay
		case err != nil:
			return err
		default:
			for _, line := range page.Items {
				a.Printf("%s\n", f.format(line))
			}
			o = client.LogOptions{After: page.Next, Limit: logPageSize, Wait: logPollWait}
			if page.Next == 0 { // an empty log has no cursor to long-poll from
				delay = logRetryDelay / 4
			}
		}
		if !f.follow {
			return nil
		}
		if err := cmdutil.Sleep(ctx, delay); err != nil {
			return err
		}
	}
}

func (f logFlags) format(l hubv1.LogLine) string {
	text := strings.TrimRight(l.Text, "\r\n")
	switch {
	case f.timestamps:
		return fmt.Sprintf("%s %-6s %s", l.Time.UTC().Format("2006-01-02T15:04:05.000Z07:00"), l.Source, text)
	case l.Source == "agent":
		return "agent: " + text
	}
	return text
}
