package check

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

// HostsCommand returns the subcommand "host" of the verb "check".
func HostsCommand(r *resource.Registry) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "host [NAME...]",
		Short: "Test KVM, networking, backups and migration with temporary VMs",
		Long: `Boot a temporary VM on each host, and test from inside the guests that KVM, the network between hosts,
pool addresses, backups and live migration work. By default, all hosts are checked. Each is tested
against the next one by name.

The command deletes its VMs and backups when it ends or is interrupted, and those of a run that was
killed. The exit status is 1 if a check has failed, or if no host could be checked.`,
		Example:           "  freehold check hosts\n  freehold check hosts h1 h2 --outbound https://example.com\n  freehold check hosts -l rack=b --skip backup -o json",
		ValidArgsFunction: r.CompleteNames("Host", nil),
	}
	o := Options{Progress: r.Err}
	f := cmd.Flags()
	f.StringVar(&o.Image, "image", "debian-13", "image of the guests, which needs cloud-init, systemd and Python 3.8")
	f.StringVar(&o.Outbound, "outbound", "", "HTTP or HTTPS `URL` that the guests should be able to fetch")
	f.StringSliceVar(&o.Skip, "skip", nil, "`checks` to leave out: "+strings.Join(checkNames(), ", "))
	f.IntVar(&o.Parallel, "parallel", 8, "how many hosts to check at a time")
	f.DurationVar(&o.Timeout, "timeout", 10*time.Minute, "how long to wait for each step, such as a boot or a backup")
	selector := f.StringP("selector", "l", "", "label selector for hosts")
	cmdutil.CompleteFlag(cmd, "skip", checkNames()...)
	output := r.FormatFlag(cmd)
	cmd.PreRunE = func(_ *cobra.Command, names []string) error {
		if len(names) > 0 && *selector != "" {
			return cmdutil.Usagef("--selector cannot be combined with names")
		}
		return o.validate()
	}
	cmd.RunE = r.WithClient(func(ctx context.Context, c *client.Client, names []string) error {
		hosts, err := selectHosts(ctx, c, names, *selector)
		if err != nil {
			return err
		}
		r.HideWarnings = true
		o.Probe = probeOverSSH(c)
		results, err := Run(ctx, c, hosts, o)
		if results == nil {
			return err
		}
		return errors.Join(report(r.Env, output, results), err)
	})
	return cmd
}

func checkNames() (names []string) {
	for _, c := range checks {
		names = append(names, c.name)
	}
	return names
}

func (o *Options) validate() error {
	for _, name := range o.Skip {
		if !slices.Contains(checkNames(), name) {
			return cmdutil.Usagef("--skip: %q is not one of %s", name, strings.Join(checkNames(), ", "))
		}
	}
	u, err := url.Parse(o.Outbound)
	isWebURL := err == nil && u.Host != "" && (u.Scheme == "http" || u.Scheme == "https")
	switch {
	case o.Outbound != "" && !isWebURL:
		return cmdutil.Usagef("--outbound must be an HTTP or HTTPS URL")
	case o.Parallel <= 0:
		return cmdutil.Usagef("--parallel must be positive")
	case o.Timeout <= 0:
		return cmdutil.Usagef("--timeout must be positive")
	}
	return nil
}

// selectHosts returns the sorted names of the hosts to check.
func selectHosts(ctx context.Context, c *client.Client, names []string, selector string) ([]string, error) {
	list, err := client.Hosts(c).List(ctx, client.ListOptions{Selector: selector})
	if err != nil {
		return nil, fmt.Errorf("list hosts: %w", err)
	}
	var all []string
	for _, h := range list.Items {
		all = append(all, h.Metadata.Name)
	}
	for _, name := range names {
		if !slices.Contains(all, name) {
			return nil, fmt.Errorf("host %q not found", name)
		}
	}
	if len(all) == 0 {
		return nil, errors.New("found no hosts to check")
	}
	if len(names) == 0 {
		names = all
	}
	return slices.Compact(slices.Sorted(slices.Values(names))), nil
}

// report prints the results. It returns an error if any check has failed, or none has passed.
func report(e *cmdutil.Env, output *cmdutil.Output, results []Result) error {
	var rows []cmdutil.Row
	count := map[Outcome]int{}
	for _, r := range results {
		rows = append(rows, cmdutil.Row{Value: r, Cells: []string{r.Host, r.Check, string(r.Outcome), r.Detail}})
		count[r.Outcome]++
	}
	if err := output.PrintRows(cmdutil.Row{Name: "results", Cells: []string{"HOST", "CHECK", "RESULT", "DETAIL"}}, rows); err != nil {
		return fmt.Errorf("print the results: %w", err)
	}
	summary := fmt.Sprintf("%d passed, %d failed, %d skipped", count[Passed], count[Failed], count[Skipped])
	switch {
	case count[Failed] > 0:
		return errors.New(summary)
	case count[Passed] == 0:
		return errors.New("no host could be checked")
	}
	e.Notef("%s\n", summary)
	return nil
}
