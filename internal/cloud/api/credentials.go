package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Bounds on the lifetime of issued client certificates.
const (
	MinTTL = time.Minute
	MaxTTL = 366 * 24 * time.Hour
)

const defaultTTL = 24 * time.Hour

const yamlType = "application/yaml"

type credentialInput struct {
	TenantPath
	TTL string `query:"ttl" doc:"The lifetime of the client certificate, such as 8h. At most the server's limit, which is 8784h (one year) unless configured. Defaults to 24h or that limit, whichever is shorter."`
}

type fileOutput struct {
	ContentType        string `header:"Content-Type" doc:"The media type of the file."`
	ContentDisposition string `header:"Content-Disposition" doc:"The name under which to save the file."`
	Body               []byte
}

func (s *service) registerCredentials(a *rest.API) {
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: tenantPath + "/kubeconfig", ID: "get-kubeconfig", Access: rest.Edit,
		Summary: "Generate a kubeconfig", Tags: []string{"Tenants"}, Produces: yamlType,
		Description: "Issues a cluster admin certificate in the caller's name. Every request is audited.",
	}, func(ctx context.Context, in *credentialInput) (*fileOutput, error) {
		return s.issue(ctx, in, "kubeconfig", s.kubeconfig)
	})
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: tenantPath + "/talosconfig", ID: "get-talosconfig", Access: rest.Edit,
		Summary: "Generate a talosconfig", Tags: []string{"Tenants"}, Produces: yamlType,
		Description: "Issues an admin certificate for the Talos API of the tenant's machines. Every request is audited.",
	}, func(ctx context.Context, in *credentialInput) (*fileOutput, error) {
		return s.issue(ctx, in, "talosconfig", s.talosconfig)
	})
}

// credentialGenerator returns a kubeconfig or talosconfig whose certificate is valid for ttl.
type credentialGenerator func(ctx context.Context, t tenantSnapshot, ttl time.Duration) ([]byte, error)

// issue generates a credential file and returns it once the audit record is stored.
func (s *service) issue(ctx context.Context, in *credentialInput, format string, generate credentialGenerator) (*fileOutput, error) {
	limit := cmp.Or(s.MaxCredentialTTL, MaxTTL)
	fallback := min(defaultTTL, limit)
	ttl, err := time.ParseDuration(cmp.Or(in.TTL, fallback.String()))
	if err != nil || ttl < MinTTL || ttl > limit {
		return nil, invalidField("ttl", fmt.Sprintf("must be a duration from %s to this server's limit of %s", MinTTL, limit))
	}
	var t tenantSnapshot
	err = s.Store.View(ctx, func(r store.Reader) error {
		t, err = loadTenant(r, in.Name)
		return err
	})
	if err != nil {
		return nil, err
	}
	if t.tenant.Deleting() {
		return nil, rest.Conflict("tenant %q is being deleted", in.Name)
	}
	file, err := generate(ctx, t, ttl)
	if err != nil {
		return nil, fmt.Errorf("generate %s for tenant %q: %w", format, in.Name, err)
	}
	entry, err := audit.NewEntry(ctx, s.Caller(ctx)).WithDetail(map[string]string{"ttl": ttl.String()})
	if err != nil {
		return nil, err
	}
	entry.Time = time.Now().UTC()
	entry.Action = "issue-" + format
	entry.Kind = cloud.Tenants.Kind.Name
	entry.Name = in.Name
	entry.UID = t.tenant.UID
	if err := s.Store.Update(ctx, func(tx store.Tx) error { return audit.Append(tx, entry) }); err != nil {
		return nil, err
	}
	return yamlAttachment(in.Name+"."+format, file), nil
}

func (s *service) kubeconfig(ctx context.Context, t tenantSnapshot, ttl time.Duration) ([]byte, error) {
	name := t.tenant.Name
	endpoint := cloud.EndpointOf(t.tenant)
	if endpoint == "" {
		return nil, errNoEndpoint(name)
	}
	secrets, err := s.Secrets.TenantSecrets(ctx, name)
	if err != nil {
		return nil, secretsError(name, err)
	}
	return talos.Kubeconfig(secrets, talos.KubeconfigRequest{Tenant: name, Endpoint: endpoint, User: s.Caller(ctx), TTL: ttl})
}

func (s *service) talosconfig(ctx context.Context, t tenantSnapshot, ttl time.Duration) ([]byte, error) {
	name := t.tenant.Name
	endpoints, nodes := talosAddresses(t.machines)
	if len(endpoints) == 0 {
		return nil, rest.Conflict("tenant %q has no control-plane machine yet", name)
	}
	secrets, err := s.Secrets.TenantSecrets(ctx, name)
	if err != nil {
		return nil, secretsError(name, err)
	}
	return talos.Talosconfig(secrets, talos.TalosconfigRequest{Tenant: name, Endpoints: endpoints, Nodes: nodes, TTL: ttl})
}

// talosAddresses returns the addresses of the control-plane machines as endpoints, and the hosts of
// all machines as nodes, both sorted. An endpoint omits the default port. Machines that are being
// deleted are skipped.
func talosAddresses(machines []*cloud.Machine) (endpoints, nodes []string) {
	for _, m := range machines {
		a, ok := addressOf(m)
		if !ok || m.Deleting() {
			continue
		}
		nodes = append(nodes, a.Host)
		if cloudv1.Role(m.Labels[cloudv1.LabelRole]) != cloudv1.RoleControlPlane {
			continue
		}
		endpoint := a.Host
		if a.Port != cloudv1.DefaultTalosPort {
			endpoint = a.String()
		}
		endpoints = append(endpoints, endpoint)
	}
	slices.Sort(endpoints)
	slices.Sort(nodes)
	return endpoints, slices.Compact(nodes)
}

func errNoEndpoint(tenant string) error {
	return rest.Conflict("tenant %q has no control-plane endpoint yet; wait for its first control-plane machine", tenant)
}

func secretsError(tenant string, err error) error {
	if errors.Is(err, store.ErrNotFound) {
		return rest.Conflict("tenant %q has no secrets yet; wait for its first apply", tenant)
	}
	return err
}

func yamlAttachment(name string, body []byte) *fileOutput {
	return &fileOutput{ContentType: yamlType, ContentDisposition: fmt.Sprintf(`attachment; filename="%s.yaml"`, name), Body: body}
}
