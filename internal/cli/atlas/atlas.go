// Package atlas implements the commands and hooks for hosts, images and virtual machines.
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
	r.Extend("Host", resource.Hooks{
		DeleteFlags: []string{"force"}, Describe: a.describeRelated("status.host", "VirtualMachine"),
	})
	r.Extend("Image", resource.Hooks{Wait: a.waitHook("Image")})
	r.Extend("VirtualMachine", resource.Hooks{
		HiddenFields: []string{"userData", "userDataBase64"}, DeleteFlags: []string{"force"}, Wait: a.waitHook("VirtualMachine"),
		Describe: a.describeRelated("spec.virtualMachine", "VMSnapshot", "Migration"), Hint: restartHint,
	})
	r.Extend("VMSnapshot", resource.Hooks{Wait: a.waitHook("VMSnapshot")})
	r.Extend("Migration", resource.Hooks{Wait: a.waitHook("Migration")})

	return []*cobra.Command{a.catalogCommand(), a.consoleCommand(), a.sshCommand()}, map[string][]*cobra.Command{
		"create": {
			a.createHostTokenCommand(), a.createPoolCommand(), a.createReservedAddressCommand(),
			a.createImageCommand(), a.createVMCommand(), a.createSnapshotCommand(), a.createSSHKeyCommand(),
		},
		"logs":     {a.logsCommand()},
		"top":      {a.topVMsCommand(), a.topHostsCommand()},
		"start":    {a.startCommand()},
		"stop":     {a.powerCommand(atlasv1.PowerStopped, "stop", "Shut a VM down, by force after 90 seconds")},
		"pause":    {a.powerCommand(atlasv1.PowerPaused, "pause", "Suspend a VM in memory until it is started")},
		"restart":  {a.restartCommand()},
		"retry":    {a.retryImageCommand()},
		"resize":   {a.resizeCommand()},
		"migrate":  {a.migrateCommand()},
		"attach":   {a.attachCommand()},
		"detach":   {a.detachCommand()},
		"cordon":   {a.cordonCommand()},
		"uncordon": {a.uncordonCommand()},
		"drain":    {a.drainCommand()},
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
