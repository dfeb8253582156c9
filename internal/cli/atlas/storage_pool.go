package atlas

import (
	"context"
	"fmt"
	"regexp"
	"strings"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) createStoragePoolCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "storage-pool NAME",
		Short: "Create a pool that stores disks on hosts or in Ceph",
		Long: `Create a pool that stores volumes and boot disks. By default it uses the disks of the hosts that
--host-selector matches. The built-in pool local has all hosts.

With the --ceph flags, it uses a pool of an existing Ceph cluster, whose disks any host can open.
The server stores the key encrypted, and never returns it.`,
		Example: "  freehold create storage-pool fast --host-selector disk=nvme\n" +
			"  ceph auth get-key client.freehold | freehold create storage-pool ceph --wait \\\n" +
			"    --ceph-monitors 192.0.2.1,192.0.2.2,192.0.2.3 --ceph-pool freehold --ceph-user freehold --ceph-key-file -",
	}
	var in atlasv1.StoragePool
	var ceph atlasv1.CephPool
	f := cmd.Flags()
	f.StringVar(&in.Spec.HostSelector, "host-selector", "", "label selector for the hosts that use the pool; default: all hosts")
	f.StringSliceVar(&ceph.Monitors, "ceph-monitors", nil, "IP `addresses` of Ceph's monitors; the default port is 3300")
	f.StringVar(&ceph.Pool, "ceph-pool", "", "name of the RADOS pool")
	f.StringVar(&ceph.User, "ceph-user", "", "Ceph user with which the server manages the pool")
	keyFile := cephKeyFlag(cmd)
	cmd.MarkFlagsRequiredTogether("ceph-monitors", "ceph-pool", "ceph-user", cephKeyFlagName)
	labelsFlag(cmd, &in.Metadata.Labels)
	wait := a.waitFlags(cmd, "wait until the pool is ready")
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) (err error) {
		if f.Changed(cephKeyFlagName) {
			ceph.User = strings.TrimPrefix(ceph.User, "client.")
			if ceph.Key, err = a.readCephKey(*keyFile); err != nil {
				return err
			}
			in.Spec.Driver = atlasv1.DriverCeph
			in.Spec.Ceph = &ceph
		}
		in.Metadata.Name = t.Name
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		if _, err := client.StoragePools(c).Create(ctx, &in); err != nil {
			return err
		}
		creator.Created(t)
		return wait.forPool(ctx, t)
	})
}

func (a *app) setCephKeyCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "storage-pool NAME --ceph-key-file FILE",
		Short:   "Replace the Ceph key of a storage pool",
		Long:    "Replace the key with which the server manages a Ceph storage pool. VMs have other keys, and keep running.",
		Example: "  ceph auth get-key client.freehold | freehold set storage-pool ceph --ceph-key-file - --wait",
	}
	keyFile := cephKeyFlag(cmd)
	_ = cmd.MarkFlagRequired(cephKeyFlagName)
	wait := a.waitFlags(cmd, "wait until the pool is ready")
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		key, err := a.readCephKey(*keyFile)
		if err != nil {
			return err
		}
		if _, err := patchSpec(ctx, client.StoragePools(c), t.Name, map[string]any{"ceph": map[string]string{"key": key}}); err != nil {
			return err
		}
		a.Printf("%s updated\n", t)
		return wait.forPool(ctx, t)
	})
}

// No flag takes the key itself, which other users could read in the list of processes.
const cephKeyFlagName = "ceph-key-file"

func cephKeyFlag(cmd *cobra.Command) *string {
	return cmd.Flags().String(cephKeyFlagName, "", "`file` with the Ceph user's key or keyring, or - for standard input")
}

var keyringKey = regexp.MustCompile(`(?m)^\s*key\s*=\s*(\S+)`)

// readCephKey returns the key in a file that has either only the key, or a keyring with one user.
func (a *app) readCephKey(file string) (string, error) {
	name, data, err := a.ReadFile(file, maxKeyFile)
	if err != nil {
		return "", fmt.Errorf("--%s: %w", cephKeyFlagName, err)
	}
	if keys := keyringKey.FindAllSubmatch(data, -1); len(keys) == 1 {
		return string(keys[0][1]), nil
	}
	if words := strings.Fields(string(data)); len(words) == 1 {
		return words[0], nil
	}
	return "", fmt.Errorf("--%s: %s must contain exactly one key; use the output of 'ceph auth get-key'", cephKeyFlagName, name)
}

// forPool waits until a storage pool is ready. It does nothing without --wait.
func (w *waiter) forPool(ctx context.Context, t resource.Target) error {
	if !w.enabled {
		return nil
	}
	if err := w.until(ctx, t, resource.Ready, nil); err != nil {
		return err
	}
	w.Printf("%s is ready\n", t)
	return nil
}

func (a *app) describeStoragePool(ctx context.Context, c *client.Client, d *ui.Description, pool *meta.Object) error {
	kinds := []string{"Volume"}
	// The VMs of the default pool do not name it, so no selector finds them.
	if pool.Metadata.Name != atlasv1.DefaultStoragePool {
		kinds = append(kinds, "VirtualMachine")
	}
	return a.describeRelated("spec.storagePool", kinds...)(ctx, c, d, pool)
}
