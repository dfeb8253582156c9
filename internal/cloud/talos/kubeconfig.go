package talos

import (
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	sidero "github.com/siderolabs/crypto/x509"
	clientcmdv1 "k8s.io/client-go/tools/clientcmd/api/v1"
	"sigs.k8s.io/yaml"
)

// clockSkew is how far client certificates are backdated.
const clockSkew = 5 * time.Minute

// KubeconfigRequest holds the parameters of an admin kubeconfig.
type KubeconfigRequest struct {
	// Tenant is the cluster and context name.
	Tenant string
	// Endpoint is the https URL of the control plane.
	Endpoint string
	// User sets the certificate's common name, "freehold:<user>".
	User string
	// TTL is the lifetime of the client certificate.
	TTL time.Duration
}

// KubernetesCredentials issues a client certificate for commonName in the group system:masters. The
// results are PEM-encoded.
func (s *Secrets) KubernetesCredentials(commonName string, ttl time.Duration) (ca, cert, key []byte, err error) {
	ttl, err = s.clampTTL(ttl, s.bundle.Certs.K8s)
	if err != nil {
		return nil, nil, nil, err
	}
	issuer, err := sidero.NewCertificateAuthorityFromCertificateAndKey(s.bundle.Certs.K8s)
	if err != nil {
		return nil, nil, nil, fmt.Errorf("load Kubernetes CA: %w", err)
	}
	now := s.bundle.Clock.Now()
	pair, err := sidero.NewKeyPair(issuer,
		sidero.CommonName(commonName), sidero.Organization("system:masters"),
		sidero.NotBefore(now.Add(-clockSkew)), sidero.NotAfter(now.Add(ttl)),
		sidero.KeyUsage(x509.KeyUsageDigitalSignature), sidero.ExtKeyUsage([]x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}))
	if err != nil {
		return nil, nil, nil, fmt.Errorf("issue Kubernetes client certificate: %w", err)
	}
	return append(s.KubernetesCA(), s.acceptedKubernetesCA...), pair.CrtPEM, pair.KeyPEM, nil
}

// Kubeconfig returns an admin kubeconfig with one cluster, context and user.
func Kubeconfig(s *Secrets, req KubeconfigRequest) ([]byte, error) {
	if req.Tenant == "" || req.User == "" {
		return nil, errors.New("a kubeconfig needs a tenant and a user")
	}
	if err := CheckEndpoint(req.Endpoint); err != nil {
		return nil, err
	}
	ca, cert, key, err := s.KubernetesCredentials("freehold:"+req.User, req.TTL)
	if err != nil {
		return nil, err
	}
	user := req.User + "@" + req.Tenant
	return yaml.Marshal(clientcmdv1.Config{
		APIVersion:     "v1",
		Kind:           "Config",
		CurrentContext: req.Tenant,
		Clusters: []clientcmdv1.NamedCluster{{Name: req.Tenant, Cluster: clientcmdv1.Cluster{
			Server: req.Endpoint, CertificateAuthorityData: ca}}},
		Contexts: []clientcmdv1.NamedContext{{Name: req.Tenant, Context: clientcmdv1.Context{
			Cluster: req.Tenant, Namespace: "default", AuthInfo: user}}},
		AuthInfos: []clientcmdv1.NamedAuthInfo{{Name: user, AuthInfo: clientcmdv1.AuthInfo{
			ClientCertificateData: cert, ClientKeyData: key}}},
	})
}
