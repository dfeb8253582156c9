package atlas

import (
	"errors"
	"net/netip"
	"regexp"
	"strconv"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
)

func (a *app) createLoadBalancerCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "load-balancer NAME --selector SELECTOR --port PORT...",
		Short: "Forward an address on the LAN to healthy VMs",
		Long: `Create a load balancer for the VMs that have certain labels.

A port has the form PORT[:TARGET][/udp][,check=[PORT][/PATH]]. A VM is healthy if it accepts TCP connections
on the check's port and, if there is a path, answers an HTTP GET of it. By default, a TCP port checks its
target, and a UDP port only whether the VM responds.`,
		Example: "  freehold create load-balancer web --selector app=web --port 80:8080,check=/healthz --port 443 --wait\n" +
			"  freehold create load-balancer dns --selector app=dns --port 53 --port 53/udp,check=53",
	}
	var in atlasv1.LoadBalancer
	spec, flags := &in.Spec, cmd.Flags()
	flags.StringVar(&spec.Selector, "selector", "", "label selector for the VMs")
	flags.Func("port", "a `port` to forward; may be repeated", func(text string) error {
		port, err := parsePort(text)
		spec.Ports = append(spec.Ports, port)
		return err
	})
	flags.StringVar(&spec.Network, "network", "", "routed network of the VMs; default: default")
	a.nameFlag(cmd, &spec.AddressPool, "address-pool", "AddressPool", "pool to take the address from; default: the default pool")
	flags.Func("address", "the `address` to use; default: any free one", func(text string) error { return spec.Address.UnmarshalText([]byte(text)) })
	flags.Func("allow", "a `prefix` of clients that may connect; may be repeated; default: all", func(text string) error {
		prefix, err := netip.ParsePrefix(text)
		spec.AllowedSources = append(spec.AllowedSources, prefix)
		return err
	})
	flags.StringVar(&spec.HostSelector, "host-selector", "", "label selector for the hosts that may answer for the address")
	_ = cmd.MarkFlagRequired("selector")
	_ = cmd.MarkFlagRequired("port")
	return createAction(cmd, a.waitFlags(cmd, "wait until each port has a healthy VM"), client.LoadBalancers, &in)
}

var portPattern = regexp.MustCompile(`^(\d{1,5})(?::(\d{1,5}))?(?:/(tcp|udp))?(?:,check=(\d{1,5})?(/.*)?)?$`)

func parsePort(text string) (atlasv1.LoadBalancerPort, error) {
	match := portPattern.FindStringSubmatch(text)
	if match == nil {
		return atlasv1.LoadBalancerPort{}, errors.New("must have the form PORT[:TARGET][/udp][,check=[PORT][/PATH]], such as 80:8080,check=/healthz")
	}
	number := func(digits string) int {
		n, _ := strconv.Atoi(digits) // an omitted number is 0
		return n
	}
	return atlasv1.LoadBalancerPort{
		Port: number(match[1]), TargetPort: number(match[2]), Protocol: match[3],
		HealthCheck: atlasv1.HealthCheck{Port: number(match[4]), Path: match[5]},
	}, nil
}
