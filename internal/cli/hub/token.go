package hub

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) createNodeTokenCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "node-token [NAME]",
		Short: "Print the commands with which many nodes join",
		Long: `Create a token with which machines join as new nodes, and print the commands to run on each. The nodes
inherit the token's labels, and get the secrets that select them. The token is not shown again.
Revoke it with 'freehold delete node-token NAME'.`,
		Example: "  freehold create node-token berlin --labels site=berlin --max-uses 40 --ttl 72h",
		Args:    cmdutil.MaxArgs(1),
	}
	var in hubv1.NodeToken
	cmd.Flags().StringToStringVar(&in.Metadata.Labels, "labels", nil, "labels of the nodes, as KEY=VALUE")
	cmd.Flags().IntVar(&in.Spec.MaxUses, "max-uses", 100, "how many nodes can join")
	ttl := cmd.Flags().Duration("ttl", 24*time.Hour, "lifetime of the token")
	creator := a.TokenCreatorFlags(cmd)
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if *ttl <= 0 || in.Spec.MaxUses <= 0 {
			return cmdutil.Usagef("--ttl and --max-uses must be positive")
		}
		server, trust, notes, err := a.RemoteAccess("node")
		if err != nil {
			return err
		}
		in.Metadata.Name = t.Name
		in.Spec.ExpiresAt = a.Now().Add(*ttl).UTC()
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		token, err := client.NodeTokens(c).Create(ctx, &in)
		if err != nil {
			return err
		}
		if creator.Output.Structured() {
			return creator.Output.Print(token)
		}
		t.Name = token.Metadata.Name
		a.Notef("%s created. Run this on each node (at most %d) within %s:\n\n", t, token.Spec.MaxUses, ui.Age(*ttl))
		a.Printf("freehold-agent enroll --server %s --token %s%s\nfreehold-agent run\n", server, token.Status.Token, trust)
		a.Notef("%s%s", serviceNote, notes)
		return nil
	})
}
