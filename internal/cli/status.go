package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

const (
	// statusAttention replaces the status of a healthy server while any object needs attention.
	statusAttention = "needs attention"
	maxProblems     = 50
)

// overview is the output of the status command.
type overview struct {
	Server string `json:"server"`
	meta.ServerStatus
	Resources []readyCount `json:"resources"`
	// Attention has the most urgent of the AttentionTotal objects that need attention.
	Attention      []problem `json:"attention,omitempty"`
	AttentionTotal int       `json:"attentionTotal"`
	// Undelivered lists the streams whose nodes store messages that need an operator.
	Undelivered []undelivered `json:"undelivered,omitempty"`
	// Failover predicts the effect of losing any one host.
	Failover *atlasv1.FailoverPlan `json:"failover,omitempty"`
}

type problem struct {
	meta.Summary
	// Object names the object as commands accept it.
	Object string `json:"object"`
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
		Long: "Show the server's health, how many resources are ready, and which need attention, with the cause\n" +
			"and the next step. If VMs have failover, also show whether the region can absorb the loss of any one host.\n" +
			"The exit status is 1 only if the server itself is degraded.",
		Args: cmdutil.MaxArgs(0),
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
		if err == nil {
			o.Attention, o.AttentionTotal, err = a.listProblems(ctx, c)
		}
		if err == nil {
			o.Failover, err = c.FailoverPlan(ctx, "")
		}
		if o.Status == "ok" && (o.AttentionTotal > 0 || err != nil) {
			o.Status = statusAttention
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

// listProblems returns the most urgent objects that need attention, and how many there are in all.
func (a *app) listProblems(ctx context.Context, c *client.Client) (problems []problem, total int, _ error) {
	list, err := c.NeedsAttention(ctx, maxProblems)
	if err != nil {
		return nil, 0, fmt.Errorf("list what needs attention: %w", err)
	}
	for _, s := range list.Items {
		k, err := a.Lookup(ctx, s.Kind)
		if err != nil {
			return nil, 0, err
		}
		object := k.Singular + "/" + s.Name
		if s.Parent != "" && k.Path == "" {
			object = k.Singular + "/" + s.Parent + "/" + s.Name
		}
		if k.DisplayName != "" {
			object = k.Singular + "/" + strings.TrimPrefix(s.Parent+"/"+s.Title, "/")
		}
		problems = append(problems, problem{s, object})
	}
	return problems, list.Total, nil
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
	describeFailover(d, o.Failover)
	return d.String() + o.describeProblems(now)
}

func (o *overview) describeProblems(now time.Time) string {
	if o.AttentionTotal == 0 {
		return ""
	}
	var b strings.Builder
	b.WriteString("\nNeeds attention:\n")
	for _, p := range o.Attention {
		fmt.Fprintf(&b, "  %s: %s for %s\n", p.Object, p.Health, ui.Since(p.Since, now))
		fmt.Fprintf(&b, "    Cause: %s\n", strings.Join(strings.Fields(cmp.Or(p.Message, p.Reason)), " "))
		fmt.Fprintf(&b, "    Next:  %s\n", strings.TrimSpace(p.Advice+" See 'freehold describe "+p.Object+"'."))
	}
	if omitted := o.AttentionTotal - len(o.Attention); omitted > 0 {
		fmt.Fprintf(&b, "  and %d more; the console lists them all\n", omitted)
	}
	return b.String()
}
