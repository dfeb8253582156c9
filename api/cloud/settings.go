package cloud

// MachineSettings are the settings of one machine of a node group.
type MachineSettings struct {
	Match       string   `json:"match" doc:"The machine's name, firmware UUID, MAC address or management address. The entry stays with that machine when its address changes."`
	Hostname    string   `json:"hostname,omitempty" doc:"The hostname and Node name, without a domain. It cannot be changed once the machine is configured."`
	Address     string   `json:"address,omitempty" doc:"A static address with its prefix length, such as 192.168.1.11/24. By default the machine uses DHCP."`
	Gateway     string   `json:"gateway,omitempty" doc:"The default gateway for address. Defaults to the one that the machine has in that network."`
	Nameservers []string `json:"nameservers,omitempty" doc:"The IP addresses of DNS servers. Defaults to those from DHCP, or else to public ones."`
	Link        string   `json:"link,omitempty" doc:"The link for address and the control-plane VIP, such as enp2s0 or bond0. Defaults to the one that is in their network, or else has the management address."`
	InstallDisk string   `json:"installDisk,omitempty" doc:"Like the machine's spec.installDisk, which takes precedence."`

	Labels        map[string]string `json:"labels,omitempty" doc:"Labels for the machine's Kubernetes Node."`
	ConfigPatches []InlinePatch     `json:"configPatches,omitempty" doc:"Talos config patches for this machine, applied after those of its node group. At most 64 KiB in total. A machine's status never shows their text."`
}

// ResolvedSettings are the settings that a machine's configuration is generated with.
type ResolvedSettings struct {
	Entry    MachineSettings `json:"entry,omitzero" doc:"The machine's entry in its node group's spec.machines, with defaults. It is kept if the entry is removed."`
	Detached bool            `json:"detached,omitempty" doc:"Whether the entry was removed while the machine stayed in its node group."`
	VIP      string          `json:"vip,omitempty" doc:"The control-plane VIP."`
	Link     string          `json:"link,omitempty" doc:"The link that has the static address and the VIP."`
	MAC      string          `json:"mac,omitempty" doc:"The MAC address by which the link is selected, unless it is selected by name."`
	Error    string          `json:"error,omitempty" doc:"Why the requested settings cannot be used. The other fields then keep their previous values."`
}
