package cloud

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
)

// Default networks, the same as in Talos.
const (
	DefaultPodNetwork     = "10.244.0.0/16"
	DefaultServiceNetwork = "10.96.0.0/12"
)

// prefixRange holds the prefix lengths that Kubernetes accepts for a network.
type prefixRange struct{ v4min, v4max, v6min, v6max int }

var (
	// Each node gets a /24 (IPv6: /64), and Kubernetes allows at most 2^16 such subnets.
	podPrefixes = prefixRange{v4min: 8, v4max: 24, v6min: 48, v6max: 64}
	// The API server allows at most 20 host bits, and cluster DNS uses the tenth address.
	servicePrefixes = prefixRange{v4min: 12, v4max: 28, v6min: 108, v6max: 124}
)

// network is a parsed pod or service network.
type network struct {
	prefixes []netip.Prefix
	at       []*field.Path // the field of each prefix; for a default, the list itself
}

// parseNetworks validates the pod and service networks and returns their well-formed prefixes.
func parseNetworks(spec *cloudv1.TenantSpec, at *field.Path) (pods, services network, errs field.ErrorList) {
	pods, errs = parseNetwork(spec.PodNetwork, DefaultPodNetwork, podPrefixes, at.Child("podNetwork"))
	services, more := parseNetwork(spec.ServiceNetwork, DefaultServiceNetwork, servicePrefixes, at.Child("serviceNetwork"))
	errs = append(errs, more...)
	for i, s := range services.prefixes {
		for j, p := range pods.prefixes {
			if !s.Overlaps(p) {
				continue
			}
			// Report the field that the user set rather than the default.
			where := services.at[i]
			other := p
			what := "podNetwork"
			value := s
			if len(spec.ServiceNetwork) == 0 {
				where = pods.at[j]
				other = s
				what = "the default serviceNetwork"
				value = p
			} else if len(spec.PodNetwork) == 0 {
				what = "the default podNetwork"
			}
			errs = append(errs, field.Invalid(where, value.String(), fmt.Sprintf("overlaps %s %s", what, other)))
		}
	}
	if len(errs) == 0 {
		errs = append(errs, checkFamilies(spec, pods, services, at)...)
	}
	return pods, services, errs
}

func parseNetwork(cidrs []string, def string, bounds prefixRange, at *field.Path) (network, field.ErrorList) {
	var n network
	var errs field.ErrorList
	if len(cidrs) == 0 {
		n.add(netip.MustParsePrefix(def), at)
		return n, nil
	}
	for i, s := range cidrs {
		p, err := parseCIDR(s)
		if err != nil {
			errs = append(errs, field.Invalid(at.Index(i), resource.Truncate(s), err.Error()))
			continue
		}
		lo, hi := bounds.v4min, bounds.v4max
		if p.Addr().Is6() {
			lo, hi = bounds.v6min, bounds.v6max
		}
		if p.Bits() < lo || p.Bits() > hi {
			errs = append(errs, field.Invalid(at.Index(i), s, fmt.Sprintf("prefix length must be from /%d to /%d", lo, hi)))
		}
		for _, earlier := range n.prefixes {
			if earlier.Overlaps(p) {
				errs = append(errs, field.Invalid(at.Index(i), s, fmt.Sprintf("overlaps %s", earlier)))
			} else if earlier.Addr().Is4() == p.Addr().Is4() {
				errs = append(errs, field.Invalid(at.Index(i), s, "at most one IPv4 and one IPv6 network are allowed"))
			}
		}
		n.add(p, at.Index(i))
	}
	return n, errs
}

func (n *network) add(p netip.Prefix, at *field.Path) {
	n.prefixes = append(n.prefixes, p)
	n.at = append(n.at, at)
}

func parseCIDR(s string) (netip.Prefix, error) {
	p, err := netip.ParsePrefix(s)
	if err != nil {
		return p, fmt.Errorf("must be a network such as %s", DefaultPodNetwork)
	}
	if p.Addr().Is4In6() {
		return p, errors.New("must not be an IPv4-mapped IPv6 network")
	}
	if m := p.Masked(); m != p {
		return p, fmt.Errorf("has host bits set; use %s", m)
	}
	if a := p.Addr(); a.IsMulticast() || a.IsLoopback() || a.IsLinkLocalUnicast() {
		return p, errors.New("must not be a multicast, loopback or link-local range")
	}
	return p, nil
}

// checkFamilies checks that the pod network covers each IP family of the service network.
func checkFamilies(spec *cloudv1.TenantSpec, pods, services network, at *field.Path) field.ErrorList {
	var errs field.ErrorList
	for i, s := range services.prefixes {
		if pods.has(s.Addr().Is4()) {
			continue
		}
		family := "IPv6"
		if s.Addr().Is4() {
			family = "IPv4"
		}
		if len(spec.ServiceNetwork) == 0 {
			errs = append(errs, field.Required(at.Child("serviceNetwork"), fmt.Sprintf("the default, %[2]s, requires an %[1]s podNetwork", family, s)))
			continue
		}
		errs = append(errs, field.Invalid(services.at[i], s.String(), fmt.Sprintf("requires an %s podNetwork", family)))
	}
	return errs
}

func (n network) has(v4 bool) bool {
	return slices.ContainsFunc(n.prefixes, func(p netip.Prefix) bool { return p.Addr().Is4() == v4 })
}

// validateOutside rejects a host that is an IP address in one of the cluster's networks.
func validateOutside(host string, pods, services network, at *field.Path) field.ErrorList {
	ip, _ := netip.ParseAddr(host) // a DNS name yields the zero Addr, which no prefix contains
	for _, p := range slices.Concat(pods.prefixes, services.prefixes) {
		if p.Contains(ip) {
			return field.ErrorList{field.Invalid(at, host, fmt.Sprintf("must be outside the cluster network %s", p))}
		}
	}
	return nil
}

// parseEndpoint parses a control-plane endpoint of the form https://host[:port].
func parseEndpoint(s string) (host string, err error) {
	u, err := url.Parse(s)
	if err != nil || u.Opaque != "" {
		return "", errors.New("must be a URL such as https://prod.example.com:6443")
	}
	hasQuery := u.RawQuery != "" || u.ForceQuery
	hasFragment := u.Fragment != "" || strings.HasSuffix(s, "#")
	switch {
	case u.Scheme != "https":
		return "", errors.New("must start with https://")
	case u.User != nil:
		return "", errors.New("must not contain a username or password")
	case u.Host == "" || u.Hostname() == "":
		return "", errors.New("has no host")
	case u.Path != "" || hasQuery || hasFragment:
		return "", fmt.Errorf("must not have a path, query or fragment; use https://%s", u.Host)
	case strings.HasSuffix(u.Host, ":"):
		return "", errors.New("has an empty port")
	}
	address, err := cloudv1.ParseMachineAddress(net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "443")))
	return address.Host, err
}
