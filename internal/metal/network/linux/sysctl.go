package linux

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

const sysctlDir = "/proc/sys/net"

// sysctl is a setting under /proc/sys/net, such as ipv4/conf/tap0/forwarding.
type sysctl struct{ name, value string }

// ensureSysctls writes the values that differ, in the current thread's namespace.
func ensureSysctls(all ...sysctl) error {
	for _, s := range all {
		path := filepath.Join(sysctlDir, s.name)
		prev, err := os.ReadFile(path)
		if err != nil {
			return fmt.Errorf("read sysctl net/%s: %w", s.name, err)
		}
		if strings.TrimSpace(string(prev)) == s.value {
			continue
		}
		if err := os.WriteFile(path, []byte(s.value), 0); err != nil {
			return fmt.Errorf("set net/%s to %s: %w", s.name, s.value, err)
		}
	}
	return nil
}

// readIntSysctl reads a number in the current thread's namespace.
func readIntSysctl(name string) (int, error) {
	text, err := os.ReadFile(filepath.Join(sysctlDir, name))
	if err != nil {
		return 0, fmt.Errorf("read sysctl net/%s: %w", name, err)
	}
	value, err := strconv.Atoi(strings.TrimSpace(string(text)))
	if err != nil {
		return 0, fmt.Errorf("parse sysctl net/%s: %w", name, err)
	}
	return value, nil
}

// forwardIPv6 enables IPv6 forwarding, a global setting, in the current thread's namespace. It
// first raises accept_ra from 1 to 2, or those interfaces would lose their advertised routes.
func forwardIPv6() error {
	const all = "ipv6/conf/all/forwarding"
	prev, err := os.ReadFile(filepath.Join(sysctlDir, all))
	if err != nil || strings.TrimSpace(string(prev)) == "1" {
		return err
	}
	interfaces, err := os.ReadDir(filepath.Join(sysctlDir, "ipv6/conf"))
	if err != nil {
		return fmt.Errorf("list interfaces: %w", err)
	}
	for _, i := range interfaces {
		name := "ipv6/conf/" + i.Name() + "/accept_ra"
		if prev, err := os.ReadFile(filepath.Join(sysctlDir, name)); err == nil && strings.TrimSpace(string(prev)) == "1" {
			if err := ensureSysctls(sysctl{name, "2"}); err != nil {
				return err
			}
		}
	}
	return ensureSysctls(sysctl{all, "1"})
}
