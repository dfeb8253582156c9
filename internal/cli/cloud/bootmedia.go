package cloud

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) bootMediaCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "boot-media TENANT",
		Short: "Show or download the media that a tenant's machines boot from",
		Long: `Show the URLs of the ISO, the iPXE script and the disk image that have a tenant's Talos version,
extensions and kernel arguments. The tenant needs no machines yet.`,
		Example: "  freehold boot-media prod\n  freehold boot-media prod --download iso\n  freehold boot-media prod --architecture arm64 -o jsonpath=.pxe",
	}
	var options client.BootMediaOptions
	f := cmd.Flags()
	f.StringVar(&options.NodeGroup, "node-group", "", "node group that the machines will join; default: the control plane")
	f.StringVar(&options.Architecture, "architecture", "amd64", "amd64 or arm64")
	f.BoolVar(&options.SecureBoot, "secure-boot", false, "use the media for Secure Boot")
	download := f.String("download", "", "save the iso or the disk in the current directory, and print the file's name")
	timeout := f.Duration("timeout", 30*time.Minute, "maximum duration of the download")
	output := a.FormatFlag(cmd)
	cmd.MarkFlagsMutuallyExclusive("download", "output")
	cmdutil.CompleteFlag(cmd, "architecture", "amd64", "arm64")
	cmdutil.CompleteFlag(cmd, "download", "iso", "disk")
	return a.tenantVerb(cmd, 1, func(ctx context.Context, c *client.Client, args []string) error {
		media, err := c.BootMedia(ctx, args[0], options)
		switch {
		case err != nil:
			return err
		case output.Structured():
			return output.Print(media)
		case *download == "":
			a.Printf("ISO:   %s\nPXE:   %s\nDisk:  %s\n", media.ISO, media.PXE, media.Disk)
			return nil
		}
		url, ok := map[string]string{"iso": media.ISO, "disk": media.Disk}[*download]
		if !ok {
			return cmdutil.Usagef("--download must be iso or disk")
		}
		ctx, cancel := cmdutil.WithTimeout(ctx, *timeout)
		defer cancel()
		file := filepath.Base(fmt.Sprintf("talos-%s-%.8s-%s", media.TalosVersion, media.Schematic, path.Base(url)))
		if err := a.saveMedia(ctx, url, file); err != nil {
			return fmt.Errorf("download %s: %w", url, err)
		}
		a.Printf("%s\n", file)
		return nil
	})
}

// saveMedia downloads url, without the user's credentials. The file appears only once it is complete.
func (a *app) saveMedia(ctx context.Context, url, file string) error {
	defer ui.NewScreen(a.Err, a.Getenv).Spin("Downloading " + file)()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, http.NoBody)
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("server returned %s", resp.Status)
	}
	partial, err := os.OpenFile(file+"."+rand.Text(), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return err
	}
	defer os.Remove(partial.Name())
	_, err = io.Copy(partial, resp.Body)
	if err := errors.Join(err, partial.Close()); err != nil {
		return err
	}
	return os.Rename(partial.Name(), file)
}
