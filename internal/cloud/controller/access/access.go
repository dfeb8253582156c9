// Package access derives from a tenant's secrets what the controllers need to manage its machines:
// client certificates, Talos API clients and desired configurations. It never writes to the store.
package access

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

const (
	// CertificateTTL is the lifetime of client certificates. They are renewed halfway through it.
	CertificateTTL = 2 * time.Hour
	// errorTTL is how long a failure to load secrets is cached.
	errorTTL = time.Second
	// probeUser is the Kubernetes user name of probes.
	probeUser = "freehold:probe"
)

// ErrLoading means that another caller is loading the tenant's secrets, which can take seconds.
var ErrLoading = errors.New("the tenant's secrets are being loaded")

// Secrets loads a tenant's secrets. It returns store.ErrNotFound if there are none yet.
type Secrets interface {
	TenantSecrets(ctx context.Context, tenant string) (*talos.Secrets, error)
}

// Credentials authenticate the server to a tenant's machines and Kubernetes API.
type Credentials struct {
	Secrets    *talos.Secrets
	Talos      machineapi.Credentials
	Kubernetes kubeprobe.Target
	// ExpiringCA is the tenant's CA that expires first.
	ExpiringCA talos.CA
}

// Cache holds credentials and desired configurations in memory. It is safe for concurrent use.
type Cache struct {
	// Dialer opens all connections to machines and Kubernetes APIs.
	Dialer machineapi.Dialer
	// Now is the clock against which certificates are renewed and verified.
	Now func() time.Time

	source  Secrets
	idle    idleClients
	mu      sync.Mutex
	tenants map[string]*entry
}

type entry struct {
	mu sync.Mutex
	Credentials
	renewAt  time.Time
	loading  bool
	loadedAt time.Time
	err      error              // of the last load
	configs  map[string]Desired // by node group
}

// NewCache returns an empty cache backed by source.
func NewCache(source Secrets, dialer machineapi.Dialer) *Cache {
	return &Cache{Dialer: dialer, Now: time.Now, source: source, tenants: map[string]*entry{}}
}

func (c *Cache) entry(tenant string) *entry {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.tenants[tenant]
	if e == nil {
		e = &entry{configs: map[string]Desired{}}
		e.Talos.Now = c.Now
		e.Kubernetes.Dial = c.Dialer
		c.tenants[tenant] = e
	}
	return e
}

// Loaded reports whether the tenant's secrets have ever been loaded.
func (c *Cache) Loaded(tenant string) bool {
	e := c.entry(tenant)
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.Secrets != nil
}

// Forget evicts a tenant.
func (c *Cache) Forget(tenant string) {
	c.idle.drop(func(idle *idleClient) bool { return idle.peer.tenant == tenant })
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.tenants, tenant)
}

// Credentials returns valid credentials. It does not wait for another caller that is loading the
// tenant's secrets: it returns the cached credentials, or ErrLoading if there are none.
func (c *Cache) Credentials(ctx context.Context, tenant string) (Credentials, error) {
	e := c.entry(tenant)
	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case e.loading && e.Secrets == nil:
		return Credentials{}, ErrLoading
	case e.loading:
		return e.Credentials, nil
	case e.err != nil && time.Since(e.loadedAt) < errorTTL:
		return Credentials{}, e.err
	}
	e.loading = true
	e.mu.Unlock()
	s, err := c.source.TenantSecrets(ctx, tenant)
	e.mu.Lock()
	e.loading = false
	if err != nil && ctx.Err() != nil {
		return Credentials{}, err // Do not cache an error that this caller's context caused.
	}
	// The secrets differ if the tenant was recreated under the same name.
	if now := c.Now(); err == nil && (s != e.Secrets || !now.Before(e.renewAt)) {
		err = e.renew(s, now)
	}
	e.loadedAt = time.Now()
	e.err = err
	if err != nil {
		return Credentials{}, err
	}
	return e.Credentials, nil
}

func (e *entry) renew(s *talos.Secrets, now time.Time) error {
	if err := e.issue(s); err != nil {
		return err
	}
	e.renewAt = now.Add(CertificateTTL / 2)
	return nil
}

// Issue returns credentials from secrets that need not be a tenant's current ones. It caches nothing.
func (c *Cache) Issue(s *talos.Secrets) (Credentials, error) {
	var creds Credentials
	creds.Talos.Now = c.Now
	creds.Kubernetes.Dial = c.Dialer
	err := creds.issue(s)
	return creds, err
}

func (c *Credentials) issue(s *talos.Secrets) (err error) {
	t, k := &c.Talos, &c.Kubernetes
	if t.CA, t.Certificate, t.Key, err = s.ClientCredentials(CertificateTTL); err != nil {
		return fmt.Errorf("issue a Talos client certificate: %w", err)
	}
	t.WorkerGraceSince = s.WorkerGraceSince()
	if k.CA, k.Certificate, k.Key, err = s.KubernetesCredentials(probeUser, CertificateTTL); err != nil {
		return fmt.Errorf("issue a Kubernetes client certificate: %w", err)
	}
	if c.ExpiringCA, err = s.FirstExpiringCA(); err != nil {
		return err
	}
	c.Secrets = s
	return nil
}

// Client returns an admin client for a bound machine. Its connection is verified to lead to that
// machine's hardware, and is never reestablished. The caller must close it.
func (c *Cache) Client(ctx context.Context, m *cloud.Machine) (*machineapi.Client, error) {
	creds, err := c.Credentials(ctx, m.Labels[cloudv1.LabelTenant])
	if err != nil {
		return nil, err
	}
	return c.dial(ctx, m, &creds.Talos)
}

// DialSecured returns a client for m at address that never reconnects. It does not verify the hardware.
func (c *Cache) DialSecured(m *cloud.Machine, address string, creds machineapi.Credentials) (*machineapi.Client, error) {
	if cluster.IsControlPlane(m) {
		return c.Dialer.Once().DialSecured(address, creds)
	}
	return c.Dialer.Once().DialWorker(address, creds)
}

// dial returns a client whose only connection is verified to lead to the hardware of m. Without
// credentials, it is a client for maintenance mode.
func (c *Cache) dial(ctx context.Context, m *cloud.Machine, creds *machineapi.Credentials) (client *machineapi.Client, err error) {
	if creds == nil {
		client, err = c.Dialer.Once().DialMaintenance(m.Spec.ManagementAddress)
	} else {
		client, err = c.DialSecured(m, m.Spec.ManagementAddress, *creds)
	}
	if err != nil {
		return nil, err
	}
	if err := client.Verify(ctx, m.Status.Hardware.Identity()); err != nil {
		client.Close()
		return nil, err
	}
	return client, nil
}

// CallMaintenance is like [Cache.Call] for a machine in maintenance mode.
func (c *Cache) CallMaintenance(ctx context.Context, m *cloud.Machine, f func(*machineapi.Client) error) error {
	return c.CallWith(ctx, m, nil, f)
}

// CallWith is like [Cache.Call], but opens a new connection with the given credentials.
func (c *Cache) CallWith(ctx context.Context, m *cloud.Machine, creds *machineapi.Credentials, f func(*machineapi.Client) error) error {
	client, err := c.dial(ctx, m, creds)
	if err != nil {
		return err
	}
	defer client.Close()
	return f(client)
}

// Call runs f with a client like that of [Cache.Client]. It loads the secrets itself, so that a
// decision to disrupt or release a machine never rests on ErrLoading or on a cached error. f must
// not use the client after it returns.
func (c *Cache) Call(ctx context.Context, m *cloud.Machine, f func(*machineapi.Client) error) error {
	tenant := m.Labels[cloudv1.LabelTenant]
	_, creds, err := c.TalosCredentials(ctx, tenant)
	if err != nil {
		return err
	}
	want := peer{tenant, m.Spec.ManagementAddress, m.Status.Hardware.Identity(), creds.Certificate}
	client := c.idle.take(ctx, m.Name, want)
	if client == nil {
		if client, err = c.dial(ctx, m, &creds); err != nil {
			return err
		}
	}
	defer c.idle.put(m.Name, want, client)
	return f(client)
}

// TalosCredentials returns a tenant's secrets and a client certificate that they issued. Unlike
// [Cache.Credentials], it waits for the secrets to be loaded.
func (c *Cache) TalosCredentials(ctx context.Context, tenant string) (s *talos.Secrets, creds machineapi.Credentials, err error) {
	if s, err = c.source.TenantSecrets(ctx, tenant); err != nil {
		return nil, creds, err
	}
	e := c.entry(tenant)
	e.mu.Lock()
	creds = e.Talos
	valid := e.Secrets == s && c.Now().Before(e.renewAt)
	e.mu.Unlock()
	if !valid {
		creds.CA, creds.Certificate, creds.Key, err = s.ClientCredentials(CertificateTTL)
		creds.WorkerGraceSince = s.WorkerGraceSince()
	}
	return s, creds, err
}

// Cause returns the text of a Talos API error without the operation and the machine's address.
func Cause(err error) string {
	if e, ok := errors.AsType[*machineapi.Error](err); ok {
		return cmp.Or(e.Message, e.Error())
	}
	return err.Error()
}
