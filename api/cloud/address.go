package cloud

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation"
)

// DefaultTalosPort is the default port of the Talos API.
const DefaultTalosPort = 50000

// MachineAddress is the address of a machine's Talos API. Host is a canonical IP address or a
// lowercase DNS name, so addresses can be compared with ==.
type MachineAddress struct {
	Host string
	Port uint16
}

// String returns the canonical "host:port" form.
func (a MachineAddress) String() string {
	return net.JoinHostPort(a.Host, strconv.Itoa(int(a.Port)))
}

// ParseMachineAddress parses "host", "host:port", an IPv6 address, or "[IPv6]:port".
func ParseMachineAddress(s string) (MachineAddress, error) {
	a := MachineAddress{Host: s, Port: DefaultTalosPort}
	if s == "" {
		return a, errors.New("must be an address such as 10.0.0.9:50000")
	}
	bareIPv6 := strings.Count(s, ":") > 1 && !strings.HasPrefix(s, "[")
	if !bareIPv6 && strings.ContainsAny(s, ":[]") {
		host, port, err := net.SplitHostPort(s)
		if err != nil {
			return a, errors.New(`must be "host", "host:port" or "[IPv6]:port"`)
		}
		n, err := parsePort(port)
		if err != nil {
			return a, err
		}
		a.Host, a.Port = host, n
	}
	var err error
	a.Host, err = canonicalHost(a.Host)
	return a, err
}

// parsePort parses a port from 1 to 65535. It rejects leading zeros.
func parsePort(s string) (uint16, error) {
	n, err := strconv.ParseUint(s, 10, 16)
	if err != nil || n == 0 || strconv.FormatUint(n, 10) != s {
		return 0, fmt.Errorf("port %q must be a number from 1 to 65535", s)
	}
	return uint16(n), nil
}

// canonicalHost normalizes a host and rejects one that other machines cannot dial.
func canonicalHost(s string) (string, error) {
	if ip, err := netip.ParseAddr(s); err == nil {
		switch {
		case ip.Zone() != "":
			return "", errors.New("must not have an IPv6 zone")
		case ip.Is4In6():
			return "", fmt.Errorf("must not be an IPv4-mapped IPv6 address; use %s", ip.Unmap())
		case ip.IsUnspecified(), ip.IsMulticast(), ip == netip.AddrFrom4([4]byte{255, 255, 255, 255}):
			return "", fmt.Errorf("%s is not a unicast address", ip)
		}
		return ip.String(), nil
	}
	host := strings.ToLower(s)
	if errs := validation.IsDNS1123Subdomain(host); len(errs) > 0 {
		return "", errors.New("host must be an IP address or a DNS name (letters, digits, '-' and '.')")
	}
	// A name that ends in a numeric label, such as 10.0.0.256, is a mistyped IPv4 address.
	lastLabel := host[strings.LastIndex(host, ".")+1:]
	if strings.Trim(lastLabel, "0123456789") == "" {
		return "", errors.New("host is not a valid IPv4 address")
	}
	return host, nil
}
