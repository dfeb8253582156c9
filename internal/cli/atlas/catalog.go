package atlas

import (
	"context"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

func (a *app) catalogCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "catalog",
		Aliases: []string{"image-catalog"},
		Short:   "List the images that are available by name",
		Long: "List the images that the server downloads when the first VM names them. Other Talos versions are\n" +
			"available as talos-VERSION. An image of your own with the same name takes precedence.",
		Example: "  freehold catalog\n  freehold create vm web --image debian-13 --wait",
		Args:    cmdutil.MaxArgs(0),
	}
	output := a.OutputFlags(cmd)
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, _ []string) error {
		images, err := c.ImageCatalog(ctx)
		if err != nil {
			return err
		}
		var rows []cmdutil.Row
		for _, image := range images {
			rows = append(rows, cmdutil.Row{Name: image.Name, Value: image, Cells: []string{image.Name, image.Description}})
		}
		return output.PrintRows(cmdutil.Row{Name: "images", Cells: []string{"NAME", "DESCRIPTION"}}, rows)
	})
	return cmd
}

func (a *app) retryImageCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "image NAME",
		Short:   "Repeat the failed download of an image",
		Long:    "Repeat the failed download of an image. The VMs that are waiting for it start when it is ready.",
		Example: "  freehold retry image debian-13 --wait",
	}
	wait := a.waitFlags(cmd, "wait until the image is ready")
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if err := c.RetryImage(ctx, t.Name); err != nil {
			return err
		}
		a.Printf("%s retry requested\n", t)
		if !wait.enabled {
			return nil
		}
		return wait.forReady(ctx, t)
	})
}
