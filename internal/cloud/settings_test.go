package cloud_test

import (
	"fmt"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	. "freehold.dev/freehold/internal/cloud"
)

func TestResolveSettings(t *testing.T) {
	type entries = []cloudv1.MachineSettings
	running := func(m *Machine, e cloudv1.MachineSettings) {
		m.Status.ConfigDigest, m.Status.Settings = "digest", &cloudv1.ResolvedSettings{Entry: e}
	}
	for name, test := range map[string]struct {
		entries entries
		vip     string
		change  func(a, b *Machine)
		// want is the hostname, gateway and link of machine a, or a part of its error.
		want string
	}{
		"by address":                    {entries: entries{{Match: "10.0.0.101:50000", Hostname: "x", Address: "10.0.0.11/24"}}, want: "x|10.0.0.1|eth0"},
		"by MAC, in the second network": {entries: entries{{Match: "52:54:00:00:00:AA", Address: "10.1.0.11/24"}}, want: "||eth1"},
		"in a new network":              {entries: entries{{Match: "a", Address: "10.2.0.11/24"}}, want: "||eth0"},
		"named link":                    {entries: entries{{Match: "a", Address: "10.0.0.11/24", Link: "bond0"}}, want: "|10.0.0.1|bond0"},
		"missing link":                  {entries: entries{{Match: "a", Address: "10.0.0.11/24", Link: "eth9"}}, want: "has no link eth9"},
		"VIP":                           {vip: "10.1.0.10", want: "||eth1"},
		"VIP in no network":             {vip: "10.2.0.10", want: "no link is in the network of 10.2.0.10"},
		"mistyped match":                {entries: entries{{Match: "10.0.0.110"}, {Match: "b"}}, want: "the entry for 10.0.0.110 has no machine"},
		"swapped leases": {
			entries: entries{{Match: "10.0.0.101", Hostname: "x"}, {Match: "10.0.0.102", Hostname: "y"}}, want: "y||",
			change: func(a, b *Machine) {
				running(a, cloudv1.MachineSettings{Match: "10.0.0.102", Hostname: "y"})
				running(b, cloudv1.MachineSettings{Match: "10.0.0.101", Hostname: "x"})
			},
		},
		"removed entry": {change: func(a, _ *Machine) { running(a, cloudv1.MachineSettings{Match: "a", Hostname: "x"}) }, want: "x||"},
		"renamed": {
			entries: entries{{Match: "a", Hostname: "y"}}, want: "cannot be changed from x",
			change: func(a, _ *Machine) { running(a, cloudv1.MachineSettings{Match: "a", Hostname: "x"}) },
		},
		"running hostname": {
			entries: entries{{Match: "a", Hostname: "talos-a"}}, want: "talos-a||",
			change: func(a, _ *Machine) { a.Status.ConfigDigest = "digest" },
		},
		"predecessor is leaving": {
			entries: entries{{Match: "10.0.0.101", Hostname: "x"}}, want: "machine b still has the hostname x",
			change: func(_, b *Machine) {
				running(b, cloudv1.MachineSettings{Match: "10.0.0.101", Hostname: "x"})
				b.Status.Stage = cloudv1.StageRemoving
			},
		},
		"another machine's lease": {entries: entries{{Match: "a", Address: "10.0.0.102/24"}}, want: "machine b still has the address"},
		"no identity": {
			entries: entries{{Match: "a", Address: "10.0.0.11/24"}}, want: "no UUID or MAC",
			change: func(a, _ *Machine) { a.Status.Hardware.MACAddresses = nil },
		},
		"hosts the endpoint": {
			entries: entries{{Match: "a", Address: "10.0.0.11/24"}}, want: "spec.controlPlaneEndpoint",
			change: func(a, _ *Machine) { a.Spec.ManagementAddress = "prod.example.com" },
		},
	} {
		t.Run(name, func(t *testing.T) {
			var machines []*Machine
			for i, name := range []string{"a", "b"} {
				m := machine(map[string]string{cloudv1.LabelNodeGroup: "cp"})
				m.Name, m.Spec.ManagementAddress, m.Status.TalosVersion = name, fmt.Sprint("10.0.0.", 101+i), "1.12.6"
				m.Status.Hardware.MACAddresses = []string{"52:54:00:00:00:" + name + name}
				m.Status.Network = cloudv1.Network{Hostname: "talos-" + name, DefaultGateways: []string{"10.0.0.1"}, Links: []cloudv1.Link{
					{Name: "eth1", Addresses: []string{fmt.Sprint("10.1.0.", 101+i, "/24")}},
					{Name: "eth0", Addresses: []string{m.Spec.ManagementAddress + "/24"}},
				}}
				machines = append(machines, m)
			}
			if test.change != nil {
				test.change(machines[0], machines[1])
			}
			owner := tenant(func(t *Tenant) { t.Spec.ControlPlaneVIP = test.vip })
			g := group(func(g *NodeGroup) { g.Spec.Count, g.Spec.Machines = 2, test.entries })
			s := ResolveSettings(owner, g, machines)["a"].Settings
			if got := s.Entry.Hostname + "|" + s.Entry.Gateway + "|" + s.Link; (got != test.want || s.Error != "") && !strings.Contains(s.Error, test.want) {
				t.Errorf("settings = %+v, want %q", s, test.want)
			}
		})
	}
}
