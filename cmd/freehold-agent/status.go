package main

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
)

func statusCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "status", Short: "Show the node's streams and its connection to the server", Args: cobra.NoArgs,
		Long: `Show the status of the running agent, or the state in its data directory if it is stopped.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			data, _ := cmd.Flags().GetString("data")
			s, err := agent.ReadStatus(cmd.Context(), data)
			if err != nil {
				return err
			}
			switch output, _ := cmd.Flags().GetString("output"); output {
			case "json":
				e := json.NewEncoder(cmd.OutOrStdout())
				e.SetIndent("", "  ")
				return e.Encode(s)
			case "table":
				return printStatus(cmd.OutOrStdout(), s)
			default:
				return fmt.Errorf("--output must be table or json, not %q", output)
			}
		},
	}
	dataFlag(cmd)
	cmd.Flags().StringP("output", "o", "table", "table or json")
	return cmd
}

func printStatus(out io.Writer, s *agent.Status) error {
	w := tabwriter.NewWriter(out, 0, 4, 2, ' ', 0)
	line := func(format string, args ...any) { _, _ = fmt.Fprintf(w, format+"\n", args...) }
	line("NODE\t%s", s.NodeID)
	line("AGENT\t%s", describeAgent(s))
	line("HUB\t%s", describeHub(s))
	if s.Running {
		line("CAPABILITIES\t%s", strings.Join(s.Capabilities, ", "))
	}
	if s.Problem != "" {
		line("PROBLEM\t%s", s.Problem)
	}
	line("")
	line("STREAM\tSTATE\tDESIRED\tGENERATION\tCONFIG\tRESTARTS\tPROBLEM")
	for _, st := range s.Streams {
		if st.State == hubv1.StateAbsent {
			continue
		}
		line("%s\t%s\t%s\t%d\t%s\t%d\t%s", st.StreamID, st.State, st.Target.State, st.Generation, st.ConfigVersion, st.Restarts, describeError(st.Error))
	}
	printMessages(line, s.Streams)
	// Print the header with the first condition, so that it is omitted if there are none.
	header := "\nSTREAM\tCONDITION\tMESSAGE\n"
	for _, st := range s.Streams {
		for _, c := range st.Conditions {
			line("%s%s\t%s\t%s", header, st.StreamID, c.Type, c.Message)
			header = ""
		}
	}
	return w.Flush()
}

// printMessages prints a table of the streams that account for their messages or store some.
func printMessages(line func(format string, args ...any), streams []agent.StreamStatus) {
	header := "\nSTREAM\tRECEIVED\tDELIVERED\tFILTERED\tFAILED\tOLDEST\tBUFFERED\tDEAD LETTERS\n"
	for _, st := range streams {
		flow := "-\t-\t-\t-\t-"
		if st.Metrics != nil && st.Metrics.Flow != nil {
			f := st.Metrics.Flow
			flow = fmt.Sprintf("%d\t%d\t%d\t%d\t%.0fs", f.Received, f.Delivered, f.Filtered, f.Failed, f.OldestSeconds)
		} else if st.Backlog.Empty() {
			continue
		}
		line("%s%s\t%s\t%d\t%d", header, st.StreamID, flow, st.Backlog.Buffer.Messages, st.Backlog.DeadLetters.Messages)
		header = ""
	}
}

func describeAgent(s *agent.Status) string {
	if !s.Running {
		return "not running"
	}
	return fmt.Sprintf("running since %s (pid %d, version %s)", s.StartedAt.Format(time.RFC3339), s.PID, s.Version)
}

func describeHub(s *agent.Status) string {
	switch {
	case !s.Running && s.Hub.Code != "":
		return fmt.Sprintf("%s: %s (%s)", s.Hub.Server, s.Hub.Error, s.Hub.Code)
	case !s.Running:
		return s.Hub.Server
	case s.Hub.Connected:
		return fmt.Sprintf("%s, connected since %s", s.Hub.Server, s.Hub.Since.Format(time.RFC3339))
	case s.Hub.Code == "":
		return s.Hub.Server + ", connecting"
	}
	return fmt.Sprintf("%s, not connected since %s: %s (%s)", s.Hub.Server, s.Hub.Since.Format(time.RFC3339), s.Hub.Error, s.Hub.Code)
}

func describeError(f *hubv1.Failure) string {
	if f == nil {
		return ""
	}
	first, _, _ := strings.Cut(f.Message, "\n")
	return fmt.Sprintf("%s: %s", f.Code, first)
}
