package talos

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/siderolabs/crypto/x509"
	clientconfig "github.com/siderolabs/talos/pkg/machinery/client/config"
	"github.com/siderolabs/talos/pkg/machinery/role"
)

// TalosconfigRequest holds the parameters of a talosconfig.
type TalosconfigRequest struct {
	// Tenant is the context name.
	Tenant string
	// Endpoints are control plane addresses. Nodes are the default targets of commands.
	Endpoints, Nodes []string
	// TTL is the lifetime of the client certificate.
	TTL time.Duration
	// Roles, such as "os:reader", default to "os:admin".
	Roles []string
}

// Talosconfig issues a client certificate and returns a talosconfig with one context.
func Talosconfig(s *Secrets, req TalosconfigRequest) ([]byte, error) {
	if req.Tenant == "" {
		return nil, errors.New("a talosconfig needs a tenant")
	}
	roles := role.MakeSet(role.Admin)
	if len(req.Roles) > 0 {
		var unknown []string
		roles, unknown = role.Parse(req.Roles)
		if len(unknown) > 0 {
			return nil, fmt.Errorf("unknown Talos role %s", strings.Join(unknown, ", "))
		}
	}
	ca, cert, key, err := s.credentials(req.TTL, roles)
	if err != nil {
		return nil, err
	}
	return WriteTalosconfig(req.Tenant, req.Endpoints, req.Nodes, ca, cert, key)
}

// WriteTalosconfig encodes a talosconfig with one context from PEM credentials.
func WriteTalosconfig(name string, endpoints, nodes []string, ca, cert, key []byte) ([]byte, error) {
	cfg := clientconfig.NewConfig(name, endpoints, ca, &x509.PEMEncodedCertificateAndKey{Crt: cert, Key: key})
	cfg.Contexts[name].Nodes = nodes
	return cfg.Bytes()
}
