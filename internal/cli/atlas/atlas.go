// Package atlas implements the commands and hooks for hosts, images, volumes, virtual machines and their backups.
package atlas

import (
	"context"
	"encoding/json"
	"strings"

	"github.com/spf13/cobra"
	"k8s.io/apimachinery/pkg/fields"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

type app struct{ *resource.Registry }

// Register adds the Atlas hooks to r. It returns the top-level commands, and the KIND subcommands
// of each verb.
func Register(r *resource.Registry) (commands []*cobra.Command, actions map[string][]*cobra.Command) {
	a := &app{r}
	r.Extend("Host", resource.Hooks{DeleteFlags: []string{"force"}, Describe: a.describeHost})
	r.Extend("Image", resource.Hooks{Wait: a.waitHook("Image")})
	r.Extend("VirtualMachine", resource.Hooks{
		HiddenFields: []string{"userData", "userDataBase64"}, DeleteFlags: []string{"force"}, Wait: a.waitHook("VirtualMachine"),
		Describe: a.describeVM, Hint: restartHint, DeleteNote: keptVolumes,
	})
	r.Extend("Network", resource.Hooks{Wait: a.waitHook("Network"), Describe: describeNetwork})
	r.Extend("LoadBalancer", resource.Hooks{Wait: a.waitHook("LoadBalancer")})
	r.Extend("Volume", resource.Hooks{Wait: a.waitHook("Volume")})
	r.Extend("StoragePool", resource.Hooks{Wait: a.waitHook("StoragePool"), Describe: a.describeStoragePool})
	r.Extend("VMSnapshot", resource.Hooks{Wait: a.waitHook("VMSnapshot")})
	r.Extend("VMBackup", resource.Hooks{Wait: a.waitHook("VMBackup")})
	r.Extend("VMBackupPolicy", resource.Hooks{Wait: a.waitHook("VMBackupPolicy"), Describe: a.describeRelated("status.policy", "VMBackup")})
	r.Extend("VMRestore", resource.Hooks{Wait: a.waitHook("VMRestore")})
	r.Extend("Migration", resource.Hooks{Wait: a.waitHook("Migration")})

	return []*cobra.Command{a.catalogCommand(), a.consoleCommand(), a.sshCommand()}, map[string][]*cobra.Command{
		"create": {
			a.createHostTokenCommand(), a.createPoolCommand(), a.createReservedAddressCommand(), a.createNetworkCommand(), a.createLoadBalancerCommand(),
			a.createImageCommand(), a.createVMCommand(), a.createSnapshotCommand(), a.createSSHKeyCommand(),
			a.createVolumeCommand(), a.createStoragePoolCommand(), a.createBackupCommand(), a.createBackupPolicyCommand(),
		},
		"logs":     {a.logsCommand()},
		"top":      {a.topVMsCommand(), a.topHostsCommand()},
		"start":    {a.startCommand()},
		"stop":     {a.powerCommand(atlasv1.PowerStopped, "stop", "Shut a VM down, by force after 90 seconds")},
		"pause":    {a.powerCommand(atlasv1.PowerPaused, "pause", "Suspend a VM in memory until it is started")},
		"restart":  {a.restartCommand()},
		"retry":    {a.retryImageCommand()},
		"resize":   {a.resizeCommand(), a.resizeVolumeCommand()},
		"migrate":  {a.migrateCommand(), a.migrateVolumeCommand()},
		"attach":   {a.attachAddressCommand(), a.attachVolumeCommand(), a.attachNICCommand()},
		"detach":   {a.detachAddressCommand(), a.detachVolumeCommand(), a.detachNICCommand()},
		"insert":   {a.insertCommand()},
		"eject":    {a.ejectCommand()},
		"set":      {a.setVMCommand(), a.setHardwareCommand(), a.setCephKeyCommand()},
		"cordon":   {a.cordonCommand()},
		"uncordon": {a.uncordonCommand()},
		"drain":    {a.drainCommand()},
		"rollback": {a.rollbackCommand()},
		"rotate":   {a.rotateRegionCACommand()},
		"restore":  {a.restoreCommand()},
		"verify":   {a.verifyBackupCommand()},
		"export":   {a.exportBackupKeysCommand()},
		"import":   {a.importBackupKeysCommand()},
	}
}

// restartHint names the VMs whose guests do not have the listed size yet.
func restartHint(vms []meta.Object) string {
	var names []string
	for _, vm := range vms {
		var status atlasv1.VirtualMachineStatus
		if err := json.Unmarshal(vm.Status, &status); err == nil && status.RestartRequired {
			names = append(names, vm.Metadata.Name)
		}
	}
	if len(names) == 0 {
		return ""
	}
	return "A change, such as to CPU or MEMORY, takes effect only after:  freehold restart vm " + strings.Join(names, " ") + "\n"
}

// keptVolumes names the volumes that outlive a deleted VM.
func keptVolumes(vm *meta.Object) string {
	var spec atlasv1.VirtualMachineSpec
	if err := json.Unmarshal(vm.Spec, &spec); err != nil || len(spec.Volumes) == 0 {
		return ""
	}
	var names []string
	for _, v := range spec.Volumes {
		names = append(names, v.Name)
	}
	return "The volumes of VM " + vm.Metadata.Name + " are kept: " + strings.Join(names, ", ") + "\n"
}

func (a *app) describeVM(ctx context.Context, c *client.Client, d *ui.Description, vm *meta.Object) error {
	if err := describeNICs(d, vm); err != nil {
		return err
	}
	if err := a.describeRelated("status.virtualMachine", "Volume")(ctx, c, d, vm); err != nil {
		return err
	}
	if err := describeLastBackup(ctx, c, d, vm); err != nil {
		return err
	}
	return a.describeRelated("spec.virtualMachine", "VMSnapshot", "VMBackup", "VMRestore", "Migration")(ctx, c, d, vm)
}

// describeRelated returns a hook that lists the objects of the given kinds whose field at path
// names the described object.
func (a *app) describeRelated(path string, kinds ...string) func(context.Context, *client.Client, *ui.Description, *meta.Object) error {
	return func(ctx context.Context, _ *client.Client, d *ui.Description, o *meta.Object) error {
		for _, kind := range kinds {
			if err := a.DescribeRelated(ctx, d, kind, "", resource.Query{Fields: fields.OneTermEqualSelector(path, o.Metadata.Name)}); err != nil {
				return err
			}
		}
		return nil
	}
}

// patchSpec merges spec into the spec of the named object.
func patchSpec[S, T any](ctx context.Context, c client.Collection[S, T], name string, spec any) (*meta.Resource[S, T], error) {
	patch, err := json.Marshal(map[string]any{"spec": spec})
	if err != nil {
		return nil, err
	}
	return c.Patch(ctx, name, patch)
}
