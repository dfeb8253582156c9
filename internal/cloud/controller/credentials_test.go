package controller

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestCertificatesAreRenewedBeforeTheyEnd lets time pass for the plane and a machine alike: both have certificates that
// the other takes, long after the first ones have ended.
func TestCertificatesAreRenewedBeforeTheyEnd(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newRig(t)
		c := r.declare("prod", r.machines(1), 1)
		var passed atomic.Int64
		now := func() time.Time { return time.Now().Add(time.Duration(passed.Load())) }
		r.secrets.publish("prod", c.secrets.WithClock(now))
		r.configure(c)
		creds := NewCredentials(r.secrets, r.dialer)
		creds.now = now
		m := r.machine(c.cp[0])

		first, err := creds.talos(t.Context(), "prod")
		if err != nil {
			t.Fatal(err)
		}
		for _, age := range []time.Duration{0, credentialsTTL * 3 / 4, credentialsTTL * 3 / 2, 30 * time.Hour, 400 * 24 * time.Hour} {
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
		old, err := r.dialer.DialSecured(m.Spec.ManagementAddress, first)
		if err != nil {
			t.Fatal(err)
		}
		defer old.Close()
		if _, err := old.Status(t.Context()); !errors.Is(err, machineapi.ErrUnauthorized) {
			t.Errorf("the first certificate after a year: %v, want it refused", err)
		}
	})
}

func TestAuthorityThatEndsIsTold(t *testing.T) {
	v := &View{Tenant: &cloud.Tenant{}, Now: time.Now()}
	told := func() (out string) {
		for _, c := range v.TenantStatus().Conditions {
			if c.Type == cloud.ConditionAuthorityEnds {
				out = string(c.Status) + " " + c.Message
			}
		}
		return out
	}
	v.Probe.Authority = talos.Authority{Name: "etcd", Ends: v.Now.Add(authorityWarning + time.Hour)}
	if text := told(); text != "" {
		t.Errorf("long before: %q", text)
	}
	v.Now = v.Now.Add(2 * time.Hour)
	if text := told(); !strings.HasPrefix(text, "True the certificate authority of etcd ends on ") {
		t.Errorf("before: %q", text)
	}
}
