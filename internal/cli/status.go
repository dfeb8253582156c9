package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

// overview is the output of the status command.
type overview struct {
	Server string `json:"server"`
	meta.ServerStatus
	Resources []readyCount `json:"resources"`
	// Undelivered lists the streams whose nodes store messages that need an operator.
	Undelivered []undelivered `json:"undelivered,omitempty"`
}

type undelivered struct {
	Stream string `json:"stream"`
	hubv1.StreamCondition
}

type readyCount struct {
	Name  string `json:"name"`
	Ready int    `json:"ready"`
	Total int    `json:"total"`
}

func (a *app) statusCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the server's health and an overview of its resources",
		Long:  "Show the server's health and how many resources are ready. The exit status is 1 if the server is degraded.",
		Args:  cmdutil.MaxArgs(0),
	}
	output := a.FormatFlag(cmd)
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, _ []string) error {
		status, err := c.Status(ctx)
		if err != nil {
			return err
		}
		// Print the health even if listing fails, since it may explain the failure.
		counts, err := a.countReady(ctx)
		o := overview{Server: c.Server(), ServerStatus: *status, Resources: counts}
		if err == nil {
			o.Undelivered, err = listUndelivered(ctx, c.Hub())
		}
		if output.Structured() {
			err = errors.Join(err, output.Print(o))
		} else {
			a.Printf("%s", o.describe(a.Now()))
		}
		if err == nil && status.Status != "ok" {
			err = fmt.Errorf("the server is %s", status.Status)
		}
		return err
	})
	return cmd
}

// countReady counts the ready and total objects of each mutable kind. It skips the kinds that the user
// may not list, and those that would need a request for each parent.
func (a *app) countReady(ctx context.Context) ([]readyCount, error) {
	kinds, err := a.Kinds(ctx)
	if err != nil {
		return nil, err
	}
	var counts []readyCount
	for _, k := range kinds {
		needsParent := k.Path == "" && !k.ListsAcrossParents
		if !k.Supports(meta.VerbUpdate) || needsParent {
			continue
		}
		items, err := k.List(ctx, "", resource.Query{Brief: true})
		if client.IsForbidden(err) {
			continue
		}
		if err != nil {
			return counts, err
		}
		count := readyCount{Name: k.Plural, Total: len(items)}
		for i := range items {
			if ready, _ := resource.Ready.Check(&items[i]); ready {
				count.Ready++
			}
		}
		counts = append(counts, count)
	}
	return counts, nil
}

func listUndelivered(ctx context.Context, h client.Hub) ([]undelivered, error) {
	streams, err := h.AllStreams(ctx)
	var list []undelivered
	for _, s := range streams {
		if s.Observed == nil {
			continue
		}
		for _, c := range s.Observed.Conditions {
			if c.HoldsMessages() {
				list = append(list, undelivered{Stream: hubv1.StreamName(s.NodeID, s.StreamID), StreamCondition: c})
			}
		}
	}
	return list, err
}

func (o *overview) describe(now time.Time) string {
	d := &ui.Description{Now: now}
	d.Field("Server", o.Server)
	d.Field("Version", o.Version.Version)
	d.Field("Status", o.Status)
	d.Time("Started", o.StartedAt)
	var components, resources [][]string
	for _, c := range o.Components {
		components = append(components, []string{c.Name, c.Status, ui.Since(c.Since, now), c.Message})
	}
	for _, r := range o.Resources {
		ready := fmt.Sprintf("%d/%d", r.Ready, r.Total)
		if r.Ready < r.Total {
			ready += fmt.Sprintf(" (see 'freehold get %s -o wide')", r.Name)
		}
		resources = append(resources, []string{r.Name, ready})
	}
	d.Table("Components", []string{"NAME", "STATUS", "SINCE", "MESSAGE"}, components)
	d.Table("Resources", []string{"NAME", "READY"}, resources)
	if len(o.Undelivered) > 0 {
		var rows [][]string
		for _, u := range o.Undelivered {
			rows = append(rows, []string{u.Stream, u.Type, u.Message})
		}
		d.Table("Undelivered messages", []string{"STREAM", "CONDITION", "MESSAGE"}, rows)
	}
	return d.String()
}
