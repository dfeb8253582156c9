package atlas

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

// topRow is a VM or a host. Usage is nil if it was not measured.
type topRow struct {
	Name  string               `json:"name"`
	Host  string               `json:"host,omitempty"`
	Usage *atlasv1.UsageSample `json:"usage,omitempty"`

	size atlasv1.Resources
	// cells are the columns that are specific to the kind.
	cells []string
}

// topSource returns the rows of the objects that match a selector, or of the named one.
type topSource func(ctx context.Context, c *client.Client, name string, o client.ListOptions) ([]topRow, error)

func (a *app) topVMsCommand() *cobra.Command {
	cmd := vmCommand("Show the CPU, memory, disk and network usage of VMs")
	cmd.Use = "vm [NAME]"
	cmd.Long = `Measure VMs for one second, as their hosts see them. CPU is in thousandths of a CPU. The percentages
refer to the VM's size, and can exceed 100 because they include QEMU. MEMORY includes the guest's caches.`
	cmd.Example = "  freehold top vms --sort-by cpu"
	return a.topCommand(cmd, "virtual machines", []string{"HOST", "STATE"}, a.topVMs)
}

func (a *app) topHostsCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "host [NAME]",
		Short: "Show the combined usage of the VMs on each host",
		Long:  "Measure the VMs on each host for one second, and show their sum. The percentages refer to what the host\noffers to VMs.",
	}
	return a.topCommand(cmd, "hosts", []string{"VMS"}, a.topHosts)
}

func (a *app) topCommand(cmd *cobra.Command, plural string, columns []string, source topSource) *cobra.Command {
	cmd.Args = cmdutil.MaxArgs(1)
	keys := slices.Sorted(maps.Keys(topRow{}.sortKeys()))
	sortBy := cmd.Flags().String("sort-by", "name", "sort key: "+strings.Join(keys, ", "))
	cmdutil.CompleteFlag(cmd, "sort-by", keys...)
	var options client.ListOptions
	cmd.Flags().StringVarP(&options.Selector, "selector", "l", "", "label selector")
	output := a.OutputFlags(cmd)
	return a.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		if !slices.Contains(keys, *sortBy) {
			return cmdutil.Usagef("--sort-by must be one of %s", strings.Join(keys, ", "))
		}
		rows, err := source(ctx, c, t.Name, options)
		if err != nil {
			return err
		}
		if t.Name != "" {
			rows = slices.DeleteFunc(rows, func(r topRow) bool { return r.Name != t.Name })
			if len(rows) == 0 {
				return resource.NotFound(cmd.Name(), t.Name)
			}
		}
		slices.SortStableFunc(rows, func(x, y topRow) int { return cmp.Compare(y.sortKeys()[*sortBy], x.sortKeys()[*sortBy]) })
		var table []cmdutil.Row
		for _, r := range rows {
			table = append(table, cmdutil.Row{Name: cmd.Name() + "/" + r.Name, Value: r, Cells: slices.Concat([]string{r.Name}, r.cells, r.usageCells())})
		}
		header := slices.Concat([]string{"NAME"}, columns, usageColumns)
		return output.PrintRows(cmdutil.Row{Name: plural, Cells: header}, table)
	})
}

func (a *app) topVMs(ctx context.Context, c *client.Client, name string, o client.ListOptions) (rows []topRow, _ error) {
	vms, err := client.VirtualMachines(c).List(ctx, o)
	if err != nil {
		return nil, err
	}
	host := ""
	for _, vm := range vms.Items {
		if vm.Metadata.Name == name {
			host = vm.Status.Host
		}
	}
	usage, err := a.measure(ctx, c, host)
	if err != nil {
		return nil, err
	}
	for _, vm := range vms.Items {
		row := topRow{Name: vm.Metadata.Name, Host: vm.Status.Host, size: vm.Spec.Resources}
		row.cells = []string{cmp.Or(row.Host, "-"), string(cmp.Or(vm.Status.State, atlasv1.StatePending))}
		if sample, ok := usage[row.Host].VirtualMachines[row.Name]; ok {
			row.Usage = &sample
		}
		rows = append(rows, row)
	}
	return rows, nil
}

func (a *app) topHosts(ctx context.Context, c *client.Client, name string, o client.ListOptions) (rows []topRow, _ error) {
	hosts, err := client.Hosts(c).List(ctx, o)
	if err != nil {
		return nil, err
	}
	usage, err := a.measure(ctx, c, name)
	if err != nil {
		return nil, err
	}
	for _, host := range hosts.Items {
		rows = append(rows, topRow{
			Name: host.Metadata.Name, Usage: usage[host.Metadata.Name].Total, size: host.Status.Capacity.Resources,
			cells: []string{fmt.Sprint(host.Status.Allocated.VirtualMachines)},
		})
	}
	return rows, nil
}

// measure returns the usage of one or all hosts by name, and warns about those that it lacks.
func (a *app) measure(ctx context.Context, c *client.Client, host string) (map[string]atlasv1.HostUsage, error) {
	region, err := c.RegionUsage(ctx, host)
	if err != nil {
		return nil, err
	}
	usage := map[string]atlasv1.HostUsage{}
	for _, h := range region.Hosts {
		usage[h.Name] = h
		if h.Error != "" {
			a.Notef("Warning: cannot measure host %s: %s\n", h.Name, h.Error)
		}
	}
	return usage, nil
}

// sortKeys returns the values by which rows are sorted, largest first. Lists are already sorted by name.
func (r topRow) sortKeys() map[string]int64 {
	u := cmp.Or(r.Usage, &atlasv1.UsageSample{CPUMillicores: -1})
	disk, network := cmp.Or(u.Disk, &atlasv1.ByteRate{In: -1}), cmp.Or(u.Network, &atlasv1.ByteRate{In: -1})
	return map[string]int64{"name": 0, "cpu": u.CPUMillicores, "memory": u.MemoryBytes, "disk": disk.In + disk.Out, "network": network.In + network.Out}
}

var usageColumns = []string{"CPU", "CPU%", "MEMORY", "MEMORY%", "READ/S", "WRITE/S", "RECEIVE/S", "SEND/S"}

func (r topRow) usageCells() []string {
	u := r.Usage
	if u == nil {
		return slices.Repeat([]string{"-"}, len(usageColumns))
	}
	size := func(n int64) string { return cmp.Or(ui.Bytes(n), "0 B") }
	percent := func(n, of int64) string { return fmt.Sprintf("%d%%", 100*n/max(of, 1)) }
	cells := []string{
		fmt.Sprintf("%dm", u.CPUMillicores), percent(u.CPUMillicores, r.size.CPUMillicores),
		size(u.MemoryBytes), percent(u.MemoryBytes, r.size.MemoryMiB<<20),
	}
	for _, rate := range []*atlasv1.ByteRate{u.Disk, u.Network} {
		if rate == nil {
			cells = append(cells, "-", "-")
		} else {
			cells = append(cells, size(rate.In), size(rate.Out))
		}
	}
	return cells
}
