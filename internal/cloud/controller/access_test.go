package controller

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The clocks of the server and the machine advance together, far beyond the first certificate's
// expiry.
func TestCertificateRenewal(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		c := r.createCluster("prod", r.machines(1), 1)
		var passed atomic.Int64
		now := func() time.Time { return time.Now().Add(time.Duration(passed.Load())) }
		r.secrets.publish("prod", c.secrets.WithClock(now))
		r.configure(c)
		creds := access.NewCache(r.secrets, r.dialer)
		creds.Now = now
		m := r.machine(c.cp[0])

		first, err := creds.Credentials(t.Context(), "prod")
		if err != nil {
			t.Fatal(err)
		}
		for _, age := range []time.Duration{0, access.CertificateTTL * 3 / 4, access.CertificateTTL * 3 / 2, 30 * time.Hour, 400 * 24 * time.Hour} {
			passed.Store(int64(age))
			if err := c.cp[0].Inject(talosim.Fault{Kind: talosim.WrongClock, Delay: age}); err != nil {
				t.Fatal(err)
			}
			client, err := creds.Client(t.Context(), m)
			if err != nil {
				t.Fatal(err)
			}
			wait.NoError(t, "a call succeeds after "+age.String(), func() error {
				_, err := client.Status(t.Context())
				return err
			})
			client.Close()
		}
		old, err := r.dialer.DialSecured(m.Spec.ManagementAddress, first.Talos)
		if err != nil {
			t.Fatal(err)
		}
		defer old.Close()
		if _, err := old.Status(t.Context()); !errors.Is(err, machineapi.ErrUnauthorized) {
			t.Errorf("call with an expired certificate: got %v, want ErrUnauthorized", err)
		}
	})
}

func TestConnectionIsReusedOnlyWhileItsChecksHold(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		c := r.createCluster("prod", r.machines(1), 1)
		r.secrets.publish("prod", c.secrets)
		r.configure(c)
		cache, m := access.NewCache(r.secrets, r.dialer), r.machine(c.cp[0])
		var passed atomic.Int64
		cache.Now = func() time.Time { return time.Now().Add(time.Duration(passed.Load())) }
		cache.ReuseConnections()
		defer cache.Close()
		var last *machineapi.Client
		call := func() (reused bool, err error) {
			if _, err := cache.Credentials(t.Context(), "prod"); err != nil {
				return false, err
			}
			err = cache.Call(t.Context(), m, func(client *machineapi.Client) error {
				reused, last = client == last, client
				return nil
			})
			return reused, err
		}
		wait.NoError(t, "the connection is reused", func() error {
			reused, err := call()
			if err == nil && !reused {
				err = errors.New("it is new")
			}
			return err
		})
		passed.Store(int64(access.CertificateTTL * 3 / 4))
		if reused, err := call(); reused || err != nil {
			t.Errorf("after a renewal: reused %t, error %v; want a new connection", reused, err)
		}
		m.Status.Hardware.UUID, m.Status.Hardware.MACAddresses = "8d7c2a52-6d0b-4a0e-9f3b-0c6f6a1e2b11", []string{"52:54:00:00:00:01"}
		if _, err := call(); !errors.Is(err, machineapi.ErrUnreachable) {
			t.Errorf("for other hardware: got %v, want ErrUnreachable", err)
		}
	})
}

// A new certificate must be valid at once on a machine whose clock lags.
func TestCallToleratesClockSkew(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		c := r.createCluster("prod", r.machines(1), 1)
		r.configure(c)
		<-time.After(time.Hour) // The CA must be older than the skew.
		for _, skew := range []time.Duration{time.Minute, -20 * time.Minute} {
			r.secrets.publish("prod", c.secrets.WithClock(func() time.Time { return time.Now().Add(skew) }))
			err := access.NewCache(r.secrets, r.dialer).Call(t.Context(), r.machine(c.cp[0]), func(client *machineapi.Client) error {
				_, err := client.Status(t.Context())
				return err
			})
			if err != nil {
				t.Errorf("server clock offset %s: %v", skew, err)
			}
		}
	})
}

// slowSecrets takes a minute to load secrets.
type slowSecrets struct{ access.Secrets }

func (s slowSecrets) TenantSecrets(ctx context.Context, tenant string) (*talos.Secrets, error) {
	select {
	case <-time.After(time.Minute):
		return s.Secrets.TenantSecrets(ctx, tenant)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func TestOneCallersDeadlineIsNotCached(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.secrets.publish("prod", r.createCluster("prod", r.machines(1), 1).secrets)
		cache := access.NewCache(slowSecrets{r.secrets}, r.dialer)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := cache.Credentials(ctx, "prod"); !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("with a short deadline: got %v, want a timeout", err)
		}
		if _, err := cache.Credentials(t.Context(), "prod"); err != nil {
			t.Errorf("without a deadline: %v", err)
		}
	})
}
