package talosim

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/siderolabs/crypto/x509"
	"github.com/siderolabs/talos/pkg/machinery/config"

	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// trusts reports whether ca is the issuing CA or one of the accepted ones.
func trusts(issuing *x509.PEMEncodedCertificateAndKey, accepted []*x509.PEMEncodedCertificate, ca []byte) bool {
	isIssuer := issuing != nil && bytes.Equal(issuing.Crt, ca)
	return isIssuer || slices.ContainsFunc(accepted, func(c *x509.PEMEncodedCertificate) bool { return bytes.Equal(c.Crt, ca) })
}

func trustsKubernetesCA(cfg config.Provider, ca []byte) bool {
	return trusts(cfg.Cluster().IssuingCA(), cfg.Cluster().AcceptedCAs(), ca)
}

// apiServerConfigs returns the configs of the machines whose API server is reachable.
func apiServerConfigs(views []view) (configs []config.Provider) {
	for _, v := range views {
		if cfg, _ := v.session.config(); v.online && v.apiserverImage != "" && cfg.Cluster().IssuingCA() != nil {
			configs = append(configs, cfg)
		}
	}
	return configs
}

// kubeletAuthenticates reports whether the kubelet of v and one of the API servers trust each other. As
// in Talos, a kubelet keeps its certificate until its own machine stops accepting the issuer or is wiped.
// It then needs the bootstrap token to get another.
func (c *cluster) kubeletAuthenticates(v view, apiServers []config.Provider) bool {
	v.m.mu.Lock()
	key := fmt.Sprint(v.nodeID, "/", v.m.rec.Resets)
	v.m.mu.Unlock()
	own, _ := v.session.config()
	if !trustsKubernetesCA(own, c.kubeletIssuers[key]) {
		delete(c.kubeletIssuers, key)
	}
	for _, server := range apiServers {
		serverCA := server.Cluster().IssuingCA().Crt
		if !trustsKubernetesCA(own, serverCA) {
			continue
		}
		if c.kubeletIssuers[key] == nil && c.acceptsBootstrapToken(own.Cluster().Token().ID(), own.Cluster().Token().Secret()) {
			c.kubeletIssuers[key] = serverCA
		}
		if trustsKubernetesCA(server, c.kubeletIssuers[key]) {
			return true
		}
	}
	return false
}

// acceptsBootstrapToken checks a token against its Secret. Talos is about to create one that is missing.
func (c *cluster) acceptsBootstrapToken(id, secret string) bool {
	o, ok := c.kube.Get(kubeapi.Secrets, "kube-system", "bootstrap-token-"+id)
	return !ok || kubeapi.String(o, "stringData", "token-secret") == secret
}

// publishRootCA keeps the CA that pods are given up to date. Talos passes the controller manager only the issuing one.
func (c *cluster) publishRootCA(apiServers []config.Provider) {
	if len(apiServers) == 0 {
		return
	}
	const name = "kube-root-ca.crt"
	ca := string(apiServers[0].Cluster().IssuingCA().Crt)
	if o, ok := c.kube.Get(kubeapi.ConfigMaps, "kube-system", name); ok && kubeapi.String(o, "data", "ca.crt") == ca {
		return
	}
	o := kubeapi.NewObject(kubeapi.ConfigMaps, "kube-system", name)
	o.Object["data"] = map[string]any{"ca.crt": ca}
	c.kube.Put(kubeapi.ConfigMaps, o)
}
