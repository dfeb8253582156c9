package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"

	cloudv1 "freehold.dev/freehold/api/cloud"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestTalosEndpoints(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := testkit.Store(t, cloud.Machines.Kind)
		ctx, cancel := context.WithCancel(t.Context())
		defer synctest.Wait()
		defer cancel()
		published := make(chan []metalv1.ManagementEndpoints, 10)
		go func() {
			mesh := netip.MustParsePrefix("10.64.0.0/10")
			_ = followTalosEndpoints(ctx, s, slog.New(slog.DiscardHandler), mesh, func(all []metalv1.ManagementEndpoints) { published <- all })
		}()
		if first := <-published; len(first) > 0 {
			t.Fatalf("closed without machines: %v", first)
		}
		wantAfter := func(change func(store.Tx) error, want ...string) {
			t.Helper()
			if err := s.Update(ctx, change); err != nil {
				t.Fatal(err)
			}
			var got []string
			for _, e := range <-published {
				got = append(got, fmt.Sprint(e.Addresses[0], " ", e.TCP))
			}
			slices.Sort(got)
			if !slices.Equal(got, want) {
				t.Errorf("closed = %q, want %q", got, want)
			}
		}
		machine := func(tx store.Tx, name, tenant, address string, status cloudv1.MachineStatus, reported ...string) error {
			m := &cloud.Machine{Name: name, Spec: cloudv1.MachineSpec{ManagementAddress: address}, Status: status}
			if tenant != "" {
				m.Labels = map[string]string{cloudv1.LabelTenant: tenant}
			}
			m.Status.Network.Addresses = reported
			return cloud.Machines.Create(tx, m)
		}
		off, configured := cloudv1.MachineStatus{}, cloudv1.MachineStatus{Connected: true}
		maintenance := cloudv1.MachineStatus{Connected: true, Maintenance: true}
		wantAfter(func(tx store.Tx) error {
			return errors.Join(
				machine(tx, "member", "a", "192.0.2.1:50000", configured, "192.0.2.5"),
				machine(tx, "rebooting", "a", "192.0.2.2:50000", off),
				machine(tx, "unmanaged", "", "192.0.2.3:50000", configured),
				machine(tx, "outdated", "", "192.0.2.1", off),
				machine(tx, "spare", "", "192.0.2.4:50010", off),
				machine(tx, "liar", "", "192.0.2.5:50000", maintenance, "192.0.2.1", "10.64.16.2"),
				machine(tx, "named", "a", "named.example:50000", maintenance, "2001:db8::6"),
				machine(tx, "leaving", "a", "192.0.2.7", cloudv1.MachineStatus{Connected: true, Stage: cloudv1.StageRemoving}))
		}, "192.0.2.4 [50010]", "192.0.2.5 [50000]", "192.0.2.7 [50000]", "2001:db8::6 [50000]")

		wantAfter(func(tx store.Tx) error {
			m, err := cloud.Machines.Get(tx, "named")
			if err != nil {
				return err
			}
			m.Status.Maintenance = false
			_, err = tx.Delete(cloud.Machines.Kind.Name, "spare", 0)
			return errors.Join(err, cloud.Machines.Update(tx, m))
		}, "192.0.2.5 [50000]", "192.0.2.7 [50000]")
	})
}
