//go:build integration

package talos_test

import (
	"crypto/tls"
	"testing"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"
	"github.com/siderolabs/talos/pkg/machinery/role"

	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/wait"
)

// resetOutOfBand resets a machine as talosctl would. Workers lack the CA key, so it is read from
// controlPlanes.
func resetOutOfBand(t *testing.T, m *talosim.Machine, controlPlanes ...*talosim.Machine) {
	t.Helper()
	from := m
	if len(controlPlanes) > 0 {
		from = controlPlanes[0]
	}
	cfg, err := configloader.NewFromBytes(from.Config())
	if err != nil {
		t.Fatal(err)
	}
	bundle := secrets.NewBundleFromConfig(secrets.NewClock(), cfg)
	pair, err := bundle.GenerateTalosAPIClientCertificate(role.MakeSet(role.Admin))
	if err != nil {
		t.Fatal(err)
	}
	cert, err := tls.X509KeyPair(pair.Crt, pair.Key)
	if err != nil {
		t.Fatal(err)
	}
	c, err := client.New(t.Context(), client.WithEndpoints(m.Address().String()),
		client.WithTLSConfig(&tls.Config{Certificates: []tls.Certificate{cert}, InsecureSkipVerify: true}))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if err := c.ResetGeneric(t.Context(), &machineapi.ResetRequest{Reboot: true}); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the machine is reset", func() (any, bool) { return m.State(), m.State().Stage == "maintenance" })
}
