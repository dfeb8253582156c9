package probe

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

// sessionKey identifies the target of a session. The session ends when any of its fields changes.
type sessionKey struct{ uid, tenant, address string }

func keyOf(m *cloud.Machine) sessionKey {
	return sessionKey{m.UID, m.Labels[cloudv1.LabelTenant], m.Spec.ManagementAddress}
}

// session is the state kept for a machine between probes. It needs no lock: probes of one machine
// are serialized, and the watch touches only the connection's atomic flags.
type session struct {
	key          sessionKey
	searched     time.Time // when other addresses were last tried
	conn         *connection
	unreadySince time.Time // when the machine was first seen configured but not ready
	changed      time.Time // when its status last changed
	revision     int64     // of the machine object after the last probe
	due          time.Time // of the next probe
}

// connection is a watched connection to a machine.
type connection struct {
	client   *machineapi.Client
	opened   time.Time // on the clock that verifies certificates
	cancel   context.CancelFunc
	observed *machineapi.Observation // the last full observation
	expires  time.Time
	stale    atomic.Bool                  // the watch reported a change
	broken   atomic.Bool                  // the watch ended
	panicked atomic.Pointer[panics.Error] // why it ended, if by a panic
}

// outlivedCertificate reports whether the machine's certificate has expired since c was opened. Only a new
// connection shows whether the machine has renewed it, and so whether other operations can still connect.
func (c *connection) outlivedCertificate(now time.Time) bool {
	expiry := c.client.CertificateExpiry()
	return !c.opened.After(expiry) && now.After(expiry)
}

func (s *session) notified() bool {
	return s.conn != nil && (s.conn.stale.Load() || s.conn.broken.Load())
}

func (s *session) disconnect() {
	if s.conn != nil {
		s.conn.cancel()
		s.conn.client.Close()
		s.conn = nil
	}
}

// resumePanic panics again with any panic that ended the watch goroutine, so that it is reported as a
// panic of the reconcile.
func (s *session) resumePanic() {
	if s.conn == nil {
		return
	}
	if p := s.conn.panicked.Load(); p != nil {
		s.disconnect()
		panic(p)
	}
}

func (p *Prober) session(m *cloud.Machine) *session {
	if s, ok := p.sessions.Load(m.Name); ok && s.(*session).key == keyOf(m) {
		return s.(*session)
	}
	p.forget(m.Name)
	s := &session{key: keyOf(m), changed: time.Now(), due: time.Now()}
	p.sessions.Store(m.Name, s)
	return s
}

func (p *Prober) forget(name string) {
	p.occupied.Delete(name)
	if s, ok := p.sessions.LoadAndDelete(name); ok {
		s.(*session).disconnect()
	}
}

func (p *Prober) probe(ctx context.Context, m *cloud.Machine, s *session) outcome {
	ctx, cancel := context.WithTimeout(ctx, p.Timing.MachineProbeTimeout)
	defer cancel()
	s.resumePanic()
	defer s.resumePanic()
	now := p.Access.Now()
	// Every reboot breaks the connection, so only a failure on a new one counts.
	if s.conn == nil || s.conn.broken.Load() || s.conn.outlivedCertificate(now) || s.conn.refresh(ctx) != nil {
		s.disconnect()
		client, err := p.connect(ctx, m, m.Spec.ManagementAddress)
		if err == nil {
			s.conn = p.watch(ctx, m.Name, client)
			s.conn.opened = now
			err = s.conn.refresh(ctx)
		}
		if err != nil {
			s.disconnect()
			return outcome{err: err}
		}
	}
	o := s.conn.observed
	if err := p.checkHardware(ctx, m, o.Hardware.Identity()); err != nil {
		s.disconnect()
		return outcome{err: err}
	}
	o = new(*o) // Copy it, to leave the cached observation unchanged.
	if o.NodeNotReady && cluster.AwaitsCNI(ctx, p.Store, m) {
		o.Status = o.WithoutCNI()
	}
	if m.Status.NodeUnreachable {
		o.Status = o.WithUnreachableNode()
	}
	switch {
	case o.Ready || o.Maintenance:
		s.unreadySince = time.Time{}
	case s.unreadySince.IsZero():
		s.unreadySince = time.Now()
	}
	return outcome{observed: o, upToDate: p.upToDate(ctx, m, o.ConfigDigest), unreadySince: s.unreadySince}
}

// addressLag is how long after a change of configuration a machine may still list a former address or virtual IP.
const addressLag = 5 * time.Second

// refresh updates c.observed. If nothing seems to have changed, it fetches only the status.
func (c *connection) refresh(ctx context.Context) error {
	if !c.stale.Swap(false) && c.observed != nil && time.Now().Before(c.expires) {
		status, err := c.client.Status(ctx)
		if err != nil {
			return err
		}
		if o := c.observed; status.Stage == o.Stage && status.Ready == o.Ready && status.Maintenance == o.Maintenance {
			o.Status = status
			return nil
		}
	}
	o, err := c.client.Observe(ctx)
	lifetime := fullInterval
	if c.observed != nil && c.observed.ConfigDigest != o.ConfigDigest {
		lifetime = addressLag
	}
	if c.observed != nil && c.observed.TalosCA != o.TalosCA {
		c.broken.Store(true) // Only a new connection shows whether the server can still authenticate.
	}
	c.observed = &o
	c.expires = time.Now().Add(lifetime)
	return err
}

// upToDate reports whether digest is that of m's desired configuration. If that cannot be
// determined, it returns the previous result.
func (p *Prober) upToDate(ctx context.Context, m *cloud.Machine, digest string) bool {
	if digest == "" {
		return false
	}
	// Package status has already compared the digest of a Ready machine. The condition turns False when
	// the desired configuration changes, and that write causes another probe.
	ready := cluster.Condition(m.Status.Conditions, meta.ConditionReady).Status == meta.ConditionTrue
	if ready && m.Status.ConfigUpToDate && digest == m.Status.ConfigDigest {
		return true
	}
	desired, err := p.desired(ctx, m)
	if err != nil {
		p.Logger.Debug("cannot determine desired machine configuration", "machine", m.Name, "error", err)
		return m.Status.ConfigUpToDate
	}
	return digest == desired.WithInstall(m).Digest
}

func (p *Prober) desired(ctx context.Context, m *cloud.Machine) (access.Desired, error) {
	// Reading a full snapshot for each machine would be quadratic in the size of the tenant.
	var (
		t       *cloud.Tenant
		g       *cloud.NodeGroup
		patches []*cloud.ConfigPatch
	)
	tenant := m.Labels[cloudv1.LabelTenant]
	err := p.Store.View(ctx, func(r store.Reader) (err error) {
		if t, err = cloud.Tenants.Get(r, tenant); err != nil {
			return err
		}
		if g, err = cloud.NodeGroups.Get(r, cloud.SubName(tenant, cluster.GroupOf(m))); err != nil {
			return err
		}
		patches, _, err = cloud.ConfigPatches.List(r, store.Query{Prefix: cloud.SubName(tenant, "")})
		return err
	})
	if err != nil {
		return access.Desired{}, err
	}
	return p.Access.Desired(ctx, t, patches, g)
}

// errNoCredentials means that the machine requires a client certificate that cannot be issued yet.
var errNoCredentials = errors.New("the tenant's secrets are not available yet")

var errForeign = errors.New("machine already runs a cluster, and is left alone; " +
	`if that is a tenant's, adopt it from "freehold get differences", and otherwise run "freehold import"`)

// connect returns a working client, either authenticated or for maintenance mode. The client never
// reconnects, so all its observations are of the same machine.
func (p *Prober) connect(ctx context.Context, m *cloud.Machine, address string) (*machineapi.Client, error) {
	tenant := m.Labels[cloudv1.LabelTenant]
	if address == "" {
		return nil, errors.New("machine has no management address yet")
	}
	verify := func(c *machineapi.Client, err error) (*machineapi.Client, error) {
		if err != nil {
			return nil, err
		}
		if _, err := c.Status(ctx); err != nil {
			c.Close()
			return nil, err
		}
		return c, nil
	}
	secured := func() (*machineapi.Client, error) {
		creds, err := p.Access.Credentials(ctx, tenant)
		if err != nil {
			p.Logger.Debug("no credentials for machine", "machine", m.Name, "tenant", tenant, "error", err)
			return nil, errNoCredentials
		}
		return verify(p.Access.DialSecured(m, address, creds.Talos))
	}
	if tenant != "" && p.expectsConfigured(m, tenant) {
		// If the machine rejects our certificate, it may have been reset.
		c, err := secured()
		if errors.Is(err, machineapi.ErrUnauthorized) {
			if c, err := verify(p.Access.Dialer.Once().DialMaintenance(address)); err == nil {
				return c, nil
			}
		}
		return c, err
	}
	switch c, err := verify(p.Access.Dialer.Once().DialMaintenance(address)); {
	case !errors.Is(err, machineapi.ErrUnauthorized):
		return c, err
	case tenant == "":
		return nil, errForeign
	}
	return secured()
}

// expectsConfigured reports whether to try the tenant's certificate before maintenance mode.
func (p *Prober) expectsConfigured(m *cloud.Machine, tenant string) bool {
	if m.Status.Role != "" {
		return true
	}
	return p.Access.Loaded(tenant) && !m.Status.Maintenance
}

// watch follows a machine's changes. It returns once the watch is established, so that no change
// falls between a later observation and the watch.
func (p *Prober) watch(ctx context.Context, name string, client *machineapi.Client) *connection {
	watchCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	c := &connection{client: client, cancel: cancel}
	established, ended := make(chan struct{}), make(chan struct{})
	p.watches.Go(func() {
		defer close(ended)
		start := time.Now()
		err := panics.Catch(func() error {
			return client.Watch(watchCtx, func() { close(established) }, func() {
				c.stale.Store(true)
				p.Wake(name)
			})
		})
		c.panicked.Store(panics.From(err))
		if watchCtx.Err() != nil {
			return
		}
		p.Logger.Debug("machine watch ended", "machine", name, "error", err)
		if time.Since(start) < time.Second {
			// Fall back to polling rather than reconnect in a loop. The cause may still be a reboot,
			// which only a full observation reveals.
			c.stale.Store(true)
			return
		}
		c.broken.Store(true)
		p.Wake(name)
	})
	select {
	case <-established:
	case <-ended:
	case <-ctx.Done():
	}
	return c
}
