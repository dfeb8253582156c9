package talos

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"net/netip"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/config"
	configdoc "github.com/siderolabs/talos/pkg/machinery/config/config"
	"github.com/siderolabs/talos/pkg/machinery/config/types/v1alpha1"

	"freehold.dev/freehold/internal/cloud"
)

// SettingsOf generates a configuration with placeholder secrets and returns its settings. They are
// comparable only within one process, because each process generates its own placeholder secrets.
func SettingsOf(in ConfigInput) (_ cloud.ConfigSettings, err error) {
	defer recoverPanic(&err)
	cfg, err := preview(in, nil)
	if err != nil {
		return cloud.ConfigSettings{}, err
	}
	s := cloud.ConfigSettings{Fixed: fixedSettings(cfg), Addresses: staticAddresses(cfg), VIPs: VirtualIPs(cfg), KubernetesTags: kubernetesTags(cfg)}
	s.MinSystemDiskBytes = minSystemDisk(cfg)
	if h := cfg.NetworkHostnameConfig(); h != nil {
		s.Hostname = h.Hostname()
	}
	if r := cfg.NetworkResolverConfig(); r != nil {
		s.Nameservers = r.Resolvers()
	}
	return s, nil
}

func kubernetesTags(cfg config.Provider) map[string]string {
	tags := map[string]string{"machine.kubelet.image": VersionOf(cfg.Machine().Kubelet().Image())}
	if !cfg.Machine().Type().IsControlPlane() {
		return tags
	}
	c := cfg.Cluster()
	tags["cluster.apiServer.image"] = VersionOf(c.APIServer().Image())
	tags["cluster.controllerManager.image"] = VersionOf(c.ControllerManager().Image())
	tags["cluster.scheduler.image"] = VersionOf(c.Scheduler().Image())
	if c.Proxy().Enabled() {
		tags["cluster.proxy.image"] = VersionOf(c.Proxy().Image())
	}
	return tags
}

func fixedSettings(cfg config.Provider) map[string]string {
	network := cfg.Cluster().Network()
	fixed := map[string]string{
		"cluster.network.podSubnets":     strings.Join(network.PodCIDRs(), ","),
		"cluster.network.serviceSubnets": strings.Join(network.ServiceCIDRs(), ","),
		"cluster.network.dnsDomain":      network.DNSDomain(),
		"cluster.network.cni.name":       network.CNI().Name(),
		cloud.SettingEncryption:          strings.Join(encryptedVolumes(cfg), ","),
	}
	m := new(v1alpha1.MachineConfig)
	c := new(v1alpha1.ClusterConfig)
	if raw := cfg.RawV1Alpha1(); raw != nil {
		m = cmp.Or(raw.MachineConfig, m)
		c = cmp.Or(raw.ClusterConfig, c)
	}
	for field, value := range map[string]any{
		"machine.type": m.MachineType, "machine.token": m.MachineToken, "machine.ca": m.MachineCA,
		"cluster.id": c.ClusterID, "cluster.secret": c.ClusterSecret, "cluster.token": c.BootstrapToken,
		"cluster.secretboxEncryptionSecret": c.ClusterSecretboxEncryptionSecret,
		"cluster.aescbcEncryptionSecret":    c.ClusterAESCBCEncryptionSecret,
		"cluster.ca":                        c.ClusterCA, "cluster.aggregatorCA": c.ClusterAggregatorCA, "cluster.serviceAccount": c.ClusterServiceAccount,
		"cluster.etcd.ca": cmp.Or(c.EtcdConfig, new(v1alpha1.EtcdConfig)).RootCA,
	} {
		fixed[field] = fmt.Sprintf("%x", sha256.Sum256(fmt.Append(nil, value)))
	}
	return fixed
}

// staticAddresses maps each static address in cfg to the field that sets it. It omits the addresses that
// machines may share: virtual IPs, link-local addresses, and those of loopback and dummy links.
func staticAddresses(cfg config.Provider) map[netip.Addr]string {
	found := map[netip.Addr]string{}
	add := func(field string, addresses ...string) {
		for _, text := range addresses {
			host, _, _ := strings.Cut(text, "/")
			if a, err := netip.ParseAddr(host); err == nil && !a.IsLinkLocalUnicast() {
				found[a.Unmap()] = field
			}
		}
	}
	for _, d := range cfg.Machine().Network().Devices() {
		if d.Dummy() || d.Ignore() || d.Interface() == "lo" {
			continue
		}
		add("machine.network.interfaces[].addresses", d.Addresses()...)
		for _, vlan := range d.Vlans() {
			add("machine.network.interfaces[].vlans[].addresses", vlan.Addresses()...)
		}
	}
	for _, doc := range cfg.Documents() {
		_, dummy := doc.(configdoc.NetworkDummyLinkConfig)
		if link, ok := doc.(configdoc.NetworkCommonLinkConfig); ok && !dummy && link.Name() != "lo" {
			for _, a := range link.Addresses() {
				add(doc.Kind()+".addresses", a.Address().String())
			}
		}
	}
	return found
}

// CNIOf returns the name of the CNI that Talos installs for a YAML machine configuration.
func CNIOf(text []byte) (string, error) {
	cfg, err := load(text)
	if err != nil {
		return "", err
	}
	return cfg.Cluster().Network().CNI().Name(), nil
}
