package atlas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

func (a *app) createSSHKeyCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ssh-key [NAME] [--file FILE]",
		Args:  cmdutil.MaxArgs(1),
		Short: "Save your public SSH keys for new VMs",
		Long: `Save public SSH keys. From then on, the VMs that you create without keys get all of your saved keys.
They are for your own SSH client; 'freehold ssh' needs none. All users share one set of names, so the
default name is your user name.`,
		Example: "  freehold create ssh-key\n  ssh-add -L | freehold create ssh-key ada-agent --file -",
	}
	var in atlasv1.SSHKey
	files := cmd.Flags().StringArray("file", nil, "`file` of public keys, or - for standard input; may be repeated; default: ~/.ssh/id_*.pub")
	labelsFlag(cmd, &in.Metadata.Labels)
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) (err error) {
		if len(*files) == 0 {
			if *files, err = a.defaultKeyFiles(); err != nil {
				return err
			}
			a.Notef("Using %s\n", strings.Join(*files, ", "))
		}
		if in.Spec.PublicKeys, err = a.readSSHKeys("--file", *files); err != nil {
			return err
		}
		if t.Name == "" {
			me, err := c.Whoami(ctx)
			if err != nil {
				return fmt.Errorf("get your user name: %w", err)
			}
			t.Name = me.User
		}
		in.Metadata.Name = t.Name
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		_, err = client.SSHKeys(c).Create(ctx, &in)
		if client.IsConflict(err) {
			return fmt.Errorf("%w; all users share one set of names, so choose one such as USER-DEVICE", err)
		}
		if err != nil {
			return err
		}
		creator.Created(t)
		return nil
	})
}

// defaultKeyFiles returns the files ~/.ssh/id_*.pub, other than certificates.
func (a *app) defaultKeyFiles() (files []string, _ error) {
	home := cmp.Or(a.Getenv("HOME"), a.Getenv("USERPROFILE"))
	if home == "" {
		return nil, errors.New("--file is required, because $HOME is not set")
	}
	dir := filepath.Join(home, ".ssh")
	names, _ := fs.Glob(os.DirFS(dir), "id_*.pub") // fails only for an invalid pattern
	for _, name := range names {
		if !strings.HasSuffix(name, "-cert.pub") {
			files = append(files, filepath.Join(dir, name))
		}
	}
	if len(files) == 0 {
		return nil, fmt.Errorf("found no id_*.pub in %s; create a key with ssh-keygen, or pass --file", dir)
	}
	return files, nil
}
