package cloud

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

func (a *app) createSnapshotCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "etcd-snapshot [NAME] -t TENANT",
		Short: "Take or upload a snapshot of a tenant's etcd",
		Long: `Take a snapshot of a tenant's etcd. It is kept until you delete it or the tenant. If etcd has lost
its quorum, the snapshot is a copy of a surviving member's database.

With --from-file, upload a snapshot or a member's database file instead. It must come from the
same cluster. This requires a name and the admin role.`,
		Example: "  freehold create etcd-snapshot -t prod --wait\n  freehold create etcd-snapshot saved -t prod --from-file prod.snapshot --wait",
		Args:    cmdutil.MaxArgs(1),
	}
	var (
		in      cloudv1.EtcdSnapshot
		file    string
		wait    bool
		timeout time.Duration
	)
	cmd.Flags().StringVar(&in.Spec.Description, "description", "", "a note for operators")
	cmd.Flags().StringVar(&file, "from-file", "", "file to upload instead of taking a snapshot")
	cmdutil.WaitFlags(cmd, &wait, &timeout, false, "wait until the snapshot is stored and verified")
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "Tenant", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if t.Parent == "" {
			return cmdutil.Usagef("--tenant is required")
		}
		if file != "" && (t.Name == "" || in.Spec.Description != "") {
			return cmdutil.Usagef("--from-file requires a NAME, and cannot be combined with --description")
		}
		if file != "" && creator.DryRun() {
			return cmdutil.Usagef("--dry-run does not apply to --from-file: only the upload can check the file")
		}
		in.Metadata.Name = t.Name
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
		defer cancel()
		if file != "" {
			if err := uploadSnapshot(ctx, c, t, file); err != nil {
				return fmt.Errorf("upload %s: %w", file, err)
			}
		} else {
			created, err := client.EtcdSnapshots(c, t.Parent).Create(ctx, &in)
			if err != nil {
				return err
			}
			t.Name = created.Metadata.Name
		}
		creator.Created(t)
		if !wait {
			return nil
		}
		return a.followProgress(ctx, t, nil)
	})
}

func uploadSnapshot(ctx context.Context, c *client.Client, t resource.Target, path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }()
	const unknownSize = -1 // The file may be a pipe.
	return c.UploadEtcdSnapshot(ctx, t.Parent, t.Name, file, unknownSize)
}

// followProgress prints the messages of an object's Ready condition until it is True or the object
// has failed. If until is not nil, it can end the wait earlier.
func (a *app) followProgress(ctx context.Context, t resource.Target, until func(*meta.Object) bool) error {
	var last string
	err := a.WaitUntil(ctx, t, func(o *meta.Object) (bool, string, error) {
		var status meta.Readiness
		_ = json.Unmarshal(o.Status, &status)
		if c := meta.FindCondition(status.Conditions, meta.ConditionStalled); c != nil && c.Status == meta.ConditionTrue {
			return false, "", errors.New(c.Message)
		}
		ready := cmp.Or(meta.FindCondition(status.Conditions, meta.ConditionReady), &meta.Condition{})
		if ready.Message != "" && ready.Message != last {
			a.Notef("%s\n", ready.Message)
		}
		last = ready.Message
		if ready.Status == meta.ConditionTrue {
			return true, last, nil
		}
		return until != nil && until(o), last, nil
	})
	if err != nil {
		return fmt.Errorf("wait for %s: %w", t, err)
	}
	return nil
}

func (a *app) exportSnapshotCommand() *cobra.Command {
	return a.Action(&cobra.Command{
		Use:     "etcd-snapshot NAME -t TENANT",
		Short:   "Print a decrypted etcd snapshot",
		Long:    "Print a decrypted etcd snapshot, for talosctl bootstrap --recover-from. This requires the admin role and is audited.",
		Example: "  freehold export etcd-snapshot before-migration -t prod > prod.snapshot",
	}, "Tenant", func(ctx context.Context, c *client.Client, t resource.Target) error {
		body, err := c.DownloadEtcdSnapshot(ctx, t.Parent, t.Name)
		if err != nil {
			return err
		}
		defer func() { _ = body.Close() }()
		if _, err := io.Copy(a.Out, body); err != nil {
			return fmt.Errorf("download %s: the output is incomplete: %w", t, err)
		}
		return nil
	})
}

func (a *app) restoreCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "tenant NAME",
		Aliases: tenantAliases(),
		Short:   "Restore a tenant's etcd from a snapshot",
		Long: `Restore a tenant that has lost its control plane, or etcd's quorum, from an etcd snapshot. Changes
made in Kubernetes after the snapshot are lost. Control-plane machines that still have etcd data have
their EPHEMERAL partition wiped. If it holds volumes, the restore is refused and lists them, unless
you pass --accept-volume-loss. This requires the admin role.

The restore waits until every control-plane machine is reachable or has been deleted with --force. It
continues on the server; to cancel it, delete the etcd-restore.`,
		Example: "  freehold restore tenant prod --wait\n  freehold restore tenant prod --snapshot before-migration --replace-unreachable --wait",
	}
	var (
		in            cloudv1.EtcdRestore
		wait, replace bool
		timeout       time.Duration
	)
	cmd.Flags().StringVar(&in.Spec.Snapshot, "snapshot", "", "etcd snapshot to restore (default: the newest)")
	cmd.Flags().BoolVar(&in.Spec.Force, "force", false, "restore even if etcd has quorum")
	cmd.Flags().BoolVar(&in.Spec.AcceptVolumeLoss, "accept-volume-loss", false, "restore even if that erases volumes on the control-plane machines")
	cmd.Flags().BoolVar(&replace, "replace-unreachable", false, "force-delete the unreachable control-plane machines, so that others replace them")
	cmdutil.WaitFlags(cmd, &wait, &timeout, false, "wait until the tenant is ready again")
	a.YesFlag(cmd)
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, tenant resource.Target) error {
		// Find the unreachable machines now. The restore reboots the healthy ones, which would then
		// look unreachable too.
		lost, err := unreachableControlPlane(ctx, c, tenant.Name)
		if err != nil {
			return err
		}
		err = a.ConfirmDryRun(ctx, func() (*meta.DryRun, error) {
			preview, err := client.EtcdRestores(c, tenant.Name).DryRun().Create(ctx, &in)
			if err != nil {
				return nil, err
			}
			if replace && preview.DryRun != nil {
				preview.DryRun.Consequences = append(preview.DryRun.Consequences, forcedDeletions(tenant.Name, lost)...)
			}
			return preview.DryRun, nil
		})
		if err != nil {
			return err
		}
		ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
		defer cancel()
		created, err := client.EtcdRestores(c, tenant.Name).Create(ctx, &in)
		if err != nil {
			return err
		}
		t, err := a.Resolve(ctx, "etcd-restore", tenant.Name+"/"+created.Metadata.Name, nil)
		if err != nil {
			return err
		}
		a.Printf("%s created from etcd-snapshot/%s\n", t, created.Spec.Snapshot)
		if replace {
			if err := a.deleteLostMachines(ctx, c, t, lost); err != nil {
				return err
			}
		}
		if !wait {
			return nil
		}
		if err := a.followProgress(ctx, t, nil); err != nil {
			return err
		}
		return a.followTenant(ctx, c, tenant.Name, resource.Ready)
	})
}

// unreachableControlPlane maps the name of each unreachable control-plane machine to its status.
func unreachableControlPlane(ctx context.Context, c *client.Client, tenant string) (map[string]cloudv1.MachineStatus, error) {
	list, err := client.TenantMachines(c, tenant).List(ctx, client.ListOptions{})
	if err != nil {
		return nil, err
	}
	lost := map[string]cloudv1.MachineStatus{}
	for _, m := range list.Items {
		installing := m.Status.Stage == cloudv1.StageInstalling && m.Status.LastError == ""
		if cloudv1.Role(m.Metadata.Labels[cloudv1.LabelRole]) == cloudv1.RoleControlPlane && m.Status.DisconnectedAt != nil && !installing {
			lost[m.Metadata.Name] = m.Status
		}
	}
	return lost, nil
}

// forcedDeletions describes what deleteLostMachines does. The server cannot preview it, because it allows
// the deletions only during the restore.
func forcedDeletions(tenant string, lost map[string]cloudv1.MachineStatus) (list []meta.Consequence) {
	for _, name := range slices.Sorted(maps.Keys(lost)) {
		list = append(list, meta.Consequence{
			Effect: meta.EffectDelete, Kind: "Machine", Parent: tenant, Name: name, DisplayName: lost[name].DisplayName,
			Message: "it is unreachable; if it is a VM, its disk is deleted too",
		})
	}
	return list
}

// deleteLostMachines waits until the restore has verified its snapshot, and then force-deletes the
// lost machines. It skips a machine that has reconnected meanwhile: a forced deletion would leave
// that machine running with its old etcd data.
func (a *app) deleteLostMachines(ctx context.Context, c *client.Client, restore resource.Target, lost map[string]cloudv1.MachineStatus) error {
	err := a.followProgress(ctx, restore, func(o *meta.Object) bool {
		var status cloudv1.EtcdRestoreStatus
		return json.Unmarshal(o.Status, &status) == nil && status.Phase != cloudv1.RestoreVerifying
	})
	if err != nil {
		return err
	}
	current, err := unreachableControlPlane(ctx, c, restore.Parent)
	if err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(lost)) {
		if since := current[name].DisconnectedAt; since == nil || !since.Equal(*lost[name].DisconnectedAt) {
			continue
		}
		if _, err := client.TenantMachines(c, restore.Parent).Delete(ctx, name, client.DeleteOptions{Force: true}); err != nil {
			return fmt.Errorf("delete machine %s: %w", lost[name].DisplayName, err)
		}
		a.Printf("machine/%s deleted\n", lost[name].DisplayName)
	}
	return nil
}
