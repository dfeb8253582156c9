package importer

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/role"
	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

const maxTalosconfigSize = 1 << 20

// ReadTalosconfig returns the credentials, endpoints and nodes of a context, by default the current
// one. Its errors never quote the keys.
func ReadTalosconfig(text, context string, now time.Time) (creds machineapi.Credentials, addresses []string, err error) {
	var file struct {
		Context  string
		Contexts map[string]struct {
			Endpoints, Nodes []string
			CA, Crt, Key     []byte
		}
	}
	if yamlbudget.Check(text, maxTalosconfigSize) != nil || yaml.Unmarshal([]byte(text), &file) != nil || len(file.Contexts) == 0 {
		return creds, nil, errors.New("must be the contents of a talosconfig file")
	}
	name := cmp.Or(context, file.Context)
	c, ok := file.Contexts[name]
	if !ok {
		return creds, nil, fmt.Errorf("has no context %.100q, only %.500s", name, strings.Join(slices.Sorted(maps.Keys(file.Contexts)), ", "))
	}
	pair, err := tls.X509KeyPair(c.Crt, c.Key)
	if err != nil || len(c.CA) == 0 {
		return creds, nil, fmt.Errorf("context %.100q must have a ca, and a crt with its key", name)
	}
	switch cert := pair.Leaf; {
	case now.After(cert.NotAfter):
		return creds, nil, fmt.Errorf("its client certificate expired at %s; generate a new talosconfig from the cluster's secrets",
			cert.NotAfter.UTC().Format(time.RFC3339))
	case !slices.Contains(cert.Subject.Organization, string(role.Admin)):
		return creds, nil, fmt.Errorf("its client certificate has the roles %.100q, but reading the cluster's secrets requires %s",
			cert.Subject.Organization, role.Admin)
	}
	return machineapi.Credentials{CA: c.CA, Certificate: c.Crt, Key: c.Key}, slices.Concat(c.Nodes, c.Endpoints), nil
}
