package cloud

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

// groupFlags describe the machines of a node group.
type groupFlags struct {
	provider  string
	selector  string
	image     string
	addresses []string
	repair    cloudv1.RepairPolicy
}

func (f *groupFlags) add(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.provider, "provider", "metal", "provider of the machines, such as metal, vm (an alias of atlas) or openstack")
	cmd.Flags().StringVar(&f.selector, "selector", "", "for the metal provider, a label selector for unassigned machines")
	cmd.Flags().StringSliceVar(&f.addresses, "address", nil, "for the metal provider, the addresses of the machines, as HOST[:PORT]")
	cmd.Flags().BoolVar(&f.repair.Enabled, "auto-repair", false, "for the atlas provider, replace machines that stay dead for ten minutes")
	cmd.Flags().StringVar(&f.image, "image", "", "for the atlas provider, the Talos image of the VMs; default: the one with the tenant's version and extensions")
}

// config returns a node group's providerConfig.
func (f *groupFlags) config(addresses []string) (json.RawMessage, error) {
	config := map[string]any{}
	switch {
	case len(addresses) == 1:
		config["address"] = addresses[0]
	case len(addresses) > 1:
		config["addresses"] = addresses
	case f.selector != "":
		config["selector"] = f.selector
	}
	if f.image != "" {
		config["image"] = f.image
	}
	if len(config) == 0 {
		return nil, nil
	}
	return json.Marshal(config)
}

type tenantFlags struct {
	creator                *resource.Creator
	spec                   cloudv1.TenantSpec
	controlPlanes, workers int
	groups                 groupFlags
	labels                 map[string]string
	wait                   bool
	timeout                time.Duration
}

func (a *app) createTenantCommand() *cobra.Command {
	var f tenantFlags
	cmd := &cobra.Command{
		Use:     "tenant NAME",
		Aliases: tenantAliases(),
		Short:   "Create a tenant (a Kubernetes cluster)",
		Long: "Create a tenant (a Kubernetes cluster). --control-planes and --workers also create the node groups\n" +
			"NAME-control-plane and NAME-worker.",
		Example: "  freehold create tenant prod --control-planes 3 --workers 5 --wait\n" +
			"  freehold create tenant prod --provider atlas --extension iscsi-tools --control-planes 3 --workers 5\n" +
			"  freehold create tenant lab --control-planes 1 --address 10.0.0.9\n" +
			"  freehold create tenant prod --kubernetes-version 1.34.2 --endpoint https://prod.example.com:6443",
		Args: cmdutil.ExactArgs("NAME"),
		RunE: a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
			return a.createTenant(ctx, c, args[0], &f)
		}),
	}
	fl := cmd.Flags()
	fl.StringVar(&f.spec.KubernetesVersion, "kubernetes-version", cloudv1.DefaultKubernetesVersion, "Kubernetes version")
	fl.StringVar(&f.spec.TalosVersion, "talos-version", cloudv1.DefaultTalosVersion, "Talos version")
	fl.StringSliceVar(&f.spec.Extensions, "extension", nil, "`name` of a Talos system extension, such as iscsi-tools; may be repeated")
	fl.StringArrayVar(&f.spec.KernelArgs, "kernel-arg", nil, "additional kernel `argument`; may be repeated")
	fl.StringVar(&f.spec.ControlPlaneEndpoint, "endpoint", "", "URL of the Kubernetes API; default: a load balancer for VMs, or else the first control-plane machine")
	fl.StringSliceVar(&f.spec.PodNetwork, "pod-network", nil, "pod CIDRs")
	fl.StringSliceVar(&f.spec.ServiceNetwork, "service-network", nil, "service CIDRs")
	fl.StringVar(&f.spec.Plugins.CNI.Type, "cni", "", "CNI plugin: flannel (default), cilium or none")
	fl.StringVar(&f.spec.Plugins.CSI.Type, "csi", "", "storage plugin: local-path or none; by default, VMs use the volumes of their hosts")
	fl.IntVar(&f.controlPlanes, "control-planes", 0, "number of control-plane machines")
	fl.IntVar(&f.workers, "workers", 0, "number of worker machines")
	fl.StringToStringVar(&f.labels, "labels", nil, "labels, as KEY=VALUE")
	limitFlags(cmd, &f.spec.Limits)
	f.groups.add(cmd)
	f.creator = a.CreatorFlags(cmd)
	cmdutil.WaitFlags(cmd, &f.wait, &f.timeout, false, "wait until the tenant is ready")
	return cmd
}

// nodeGroups returns the requested node groups. The control plane gets the first addresses.
func (f *tenantFlags) nodeGroups(tenant string) ([]*cloudv1.NodeGroup, error) {
	if f.controlPlanes < 0 || f.workers < 0 {
		return nil, errors.New("machine counts must not be negative")
	}
	if n := len(f.groups.addresses); n > 0 && n != f.controlPlanes+f.workers {
		return nil, fmt.Errorf("pass one --address per machine, control plane first: got %d, need %d", n, f.controlPlanes+f.workers)
	}
	if f.workers > 0 && f.controlPlanes == 0 {
		return nil, errors.New("--workers requires --control-planes")
	}
	var groups []*cloudv1.NodeGroup
	addresses := f.groups.addresses
	for _, part := range []struct {
		name  string
		role  cloudv1.Role
		count int
	}{
		{tenant + "-control-plane", cloudv1.RoleControlPlane, f.controlPlanes},
		{tenant + "-worker", cloudv1.RoleWorker, f.workers},
	} {
		if part.count == 0 {
			continue
		}
		assigned := addresses[:min(part.count, len(addresses))]
		addresses = addresses[len(assigned):]
		g, err := f.groups.nodeGroup(part.name, part.role, part.count, assigned)
		if err != nil {
			return nil, err
		}
		groups = append(groups, g)
	}
	return groups, nil
}

func (f *groupFlags) nodeGroup(name string, role cloudv1.Role, n int, addresses []string) (*cloudv1.NodeGroup, error) {
	cfg, err := f.config(addresses)
	return &cloudv1.NodeGroup{
		Metadata: meta.Metadata{Name: name, Labels: map[string]string{cloudv1.LabelRole: string(role)}},
		Spec:     cloudv1.NodeGroupSpec{Count: n, ProviderClass: cloudv1.CanonicalProviderClass(f.provider), ProviderConfig: cfg, Repair: f.repair},
	}, err
}

func (a *app) createTenant(ctx context.Context, c *client.Client, name string, f *tenantFlags) error {
	groups, err := f.nodeGroups(name)
	if err != nil {
		return err
	}
	if f.wait && len(groups) == 0 {
		return errors.New("--wait requires --control-planes: a tenant without machines never becomes ready")
	}
	objects := []meta.Manifest{resource.NewManifest("Tenant", "", meta.Metadata{Name: name, Labels: f.labels}, f.spec)}
	for _, g := range groups {
		objects = append(objects, resource.NewManifest("NodeGroup", name, g.Metadata, g.Spec))
	}
	if err := f.creator.CreateAll(ctx, objects); err != nil {
		return err
	}
	if !f.wait || f.creator.DryRun() {
		return nil
	}
	if !f.creator.Output.Tabular() {
		a.Out = a.Err // keep the progress out of the manifests
	}
	ctx, cancel := cmdutil.WithTimeout(ctx, f.timeout)
	defer cancel()
	p := newProgress(name, resource.Ready, a.Now())
	p.creating = true
	return a.follow(ctx, c, p)
}

func (a *app) createNodeGroupCommand() *cobra.Command {
	var role string
	var n int
	var f groupFlags
	cmd := &cobra.Command{
		Use:     "node-group [NAME]",
		Aliases: []string{"nodegroup", "ng"},
		Short:   "Create a node group in a tenant",
		Long:    "Create a node group: a set of machines with the same role. The default name is derived from the tenant and role.",
		Example: "  freehold create node-group gpu -t prod --role worker --count 2 --selector gpu=yes",
		Args:    cmdutil.MaxArgs(1),
	}
	creator := a.CreatorFlags(cmd)
	creator.Action(cmd, "Tenant", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if t.Parent == "" {
			return cmdutil.Usagef("--tenant is required")
		}
		if !cmd.Flags().Changed("count") && len(f.addresses) > 0 {
			n = len(f.addresses)
		}
		g, err := f.nodeGroup(t.Name, cloudv1.Role(role), n, f.addresses)
		if err != nil {
			return err
		}
		if creator.DryRun() {
			return creator.Preview(ctx, t, g)
		}
		created, err := client.NodeGroups(c, t.Parent).Create(ctx, g)
		if err != nil {
			return err
		}
		t.Name = created.Metadata.Name
		creator.Created(t)
		return nil
	})
	cmd.Flags().StringVar(&role, "role", string(cloudv1.RoleWorker), "role of the machines: controlplane or worker")
	cmd.Flags().IntVar(&n, "count", 1, "number of machines")
	f.add(cmd)
	cmdutil.CompleteFlag(cmd, "role", "controlplane", "worker")
	return cmd
}

func (a *app) createMachineCommand() *cobra.Command {
	var address string
	var labels map[string]string
	cmd := &cobra.Command{
		Use:     "machine --address HOST[:PORT]",
		Aliases: []string{"m"},
		Short:   "Register a machine that runs Talos in maintenance mode",
		Example: "  freehold create machine --address 10.0.0.9 --labels rack=b,gpu=yes",
		Args: func(_ *cobra.Command, args []string) error {
			if address == "" || len(args) > 0 {
				return cmdutil.Usagef("use --address HOST without a name; the server names machines")
			}
			return nil
		},
	}
	creator := a.CreatorFlags(cmd)
	creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		in := cloudv1.Machine{Metadata: meta.Metadata{Labels: labels}, Spec: cloudv1.MachineSpec{ManagementAddress: address}}
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		created, err := client.Machines(c).Create(ctx, &in)
		if err != nil {
			return err
		}
		if t, err = a.Resolve(ctx, "machine", created.Metadata.Name, nil); err != nil {
			return fmt.Errorf("read the registered machine: %w", err)
		}
		creator.Created(t)
		return nil
	})
	cmd.Flags().StringVar(&address, "address", "", "address of the Talos API; default port: 50000")
	cmd.Flags().StringToStringVar(&labels, "labels", nil, "labels, as KEY=VALUE")
	return cmd
}
