package hub

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) createNodeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "node NAME",
		Short:   "Register a node and print its enrollment command",
		Long:    "Register a node and print the commands to run on it. They contain a short-lived, single-use token.",
		Example: "  freehold create node edge-7 --labels site=berlin",
	}
	nodeLabels := cmd.Flags().StringToString("labels", nil, "labels, as KEY=VALUE")
	creator := a.CreatorFlags(cmd)
	register := a.enrollment(cmd, creator.Output, "created", func(ctx context.Context, h client.Hub, node string, ttl time.Duration) (*hubv1.NodeEnrollment, error) {
		registration := hubv1.NodeRegistration{NodeID: node, Labels: *nodeLabels, EnrollmentTTLSeconds: int(ttl.Seconds())}
		return h.RegisterNode(ctx, registration, client.MutationOptions{})
	})
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if !creator.DryRun() {
			return register(ctx, c, t)
		}
		node := resource.NewManifest("Node", "", meta.Metadata{Name: t.Name, Labels: *nodeLabels}, configSpec{})
		return creator.CreateAll(ctx, []meta.Manifest{node})
	})
}

func (a *app) enrollCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "node NAME",
		Short: "Issue a new enrollment token for a node",
		Long: `Issue a new enrollment token for a registered node, for example after the host was replaced or the
previous token expired. Using the token revokes the node's previous credentials.`,
	}
	renew := a.enrollment(cmd, a.FormatFlag(cmd, "name"), "has a new enrollment token", func(ctx context.Context, h client.Hub, node string, ttl time.Duration) (*hubv1.NodeEnrollment, error) {
		return h.RenewEnrollment(ctx, node, ttl, client.MutationOptions{})
	})
	return a.Action(cmd, "", renew)
}

type issueTokenFunc func(ctx context.Context, h client.Hub, node string, ttl time.Duration) (*hubv1.NodeEnrollment, error)

// enrollment defines --ttl, and returns the function that issues a token and prints it.
func (a *app) enrollment(cmd *cobra.Command, output *cmdutil.Output, outcome string, issue issueTokenFunc) func(context.Context, *client.Client, resource.Target) error {
	ttl := cmd.Flags().Duration("ttl", 0, "lifetime of the token; default: 15m")
	return func(ctx context.Context, c *client.Client, t resource.Target) error {
		enrollment, err := issue(ctx, c.Hub(), t.Name, *ttl)
		if err != nil {
			return err
		}
		if enrollment.Warning != "" {
			a.Notef("Warning: %s.\n", enrollment.Warning)
		}
		switch {
		case output.Structured():
			return output.Print(enrollment)
		case !output.Tabular():
			return a.Print(ctx, output, t)
		}
		remaining := enrollment.TokenExpiresAt.Sub(a.Now())
		if remaining > 2*time.Minute {
			remaining = remaining.Round(time.Minute)
		}
		a.Notef("%s %s. Run this on the node within %s:\n\n", t, outcome, ui.Age(remaining))
		return a.printAgentCommands(enrollment)
	}
}

const serviceNote = "\nWith the package, run the first command with sudo, and 'sudo systemctl enable --now freehold-agent' instead of the second.\n"

// printAgentCommands writes only commands to standard output, so that it can be piped to a shell.
func (a *app) printAgentCommands(e *hubv1.NodeEnrollment) error {
	server, trust, notes, err := a.RemoteAccess("node")
	if err != nil {
		return err
	}
	a.Printf("freehold-agent enroll --server %s --node %s --token %s%s\nfreehold-agent run\n", server, e.NodeID, e.EnrollmentToken, trust)
	a.Notef("%s%s", serviceNote, notes)
	return nil
}
