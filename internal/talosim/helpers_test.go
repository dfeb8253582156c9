package talosim_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net/netip"
	"testing"
	"time"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/siderolabs/talos/pkg/machinery/client"
	clientconfig "github.com/siderolabs/talos/pkg/machinery/client/config"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/generate"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	"github.com/siderolabs/talos/pkg/machinery/resources/runtime"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/version"
	"k8s.io/client-go/discovery"
	coreclient "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/tools/clientcmd"

	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fastReconnect shortens the gRPC reconnect backoff.
var fastReconnect = client.WithGRPCDialOptions(grpc.WithConnectParams(grpc.ConnectParams{
	Backoff:           backoff.Config{BaseDelay: 5 * time.Millisecond, Multiplier: 1.2, Jitter: 0.1, MaxDelay: 50 * time.Millisecond},
	MinConnectTimeout: 5 * time.Second,
}))

func newSim(t *testing.T, dir string) *talosim.Sim {
	t.Helper()
	sim, err := talosim.New(talosim.Options{Dir: dir, Timing: talosim.Fast, Logger: slog.New(slog.NewTextHandler(t.Output(), nil))})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { sim.Close() })
	return sim
}

func addMachines(t *testing.T, sim *talosim.Sim, n int) []*talosim.Machine {
	t.Helper()
	addrs, err := talosim.FreeAddresses(n)
	if err != nil {
		t.Fatal(err)
	}
	var list []*talosim.Machine
	for _, a := range addrs {
		m, err := sim.Add(talosim.MachineSpec{Address: a})
		if err != nil {
			t.Fatal(err)
		}
		list = append(list, m)
	}
	return list
}

// tenant holds a cluster's secrets and generates its configs.
type tenant struct {
	name     string
	input    *generate.Input
	endpoint netip.Addr
}

func newTenant(t *testing.T, name string, endpoint netip.Addr) *tenant {
	t.Helper()
	contract, err := config.ParseContractFromVersion("v1.12.6")
	if err != nil {
		t.Fatal(err)
	}
	// Later versions include a large RSA key, which is slow to generate.
	bundle, err := secrets.NewBundle(secrets.NewClock(), config.TalosVersion1_6)
	if err != nil {
		t.Fatal(err)
	}
	in, err := generate.NewInput(name, fmt.Sprintf("https://%s:6443", endpoint), "1.35.0",
		generate.WithVersionContract(contract), generate.WithSecretsBundle(bundle), generate.WithEndpointList([]string{endpoint.String()}),
		generate.WithInstallDisk("/dev/sda"))
	if err != nil {
		t.Fatal(err)
	}
	return &tenant{name: name, input: in, endpoint: endpoint}
}

func (te *tenant) config(t *testing.T, typ machine.Type) []byte {
	t.Helper()
	cfg, err := te.input.Config(typ)
	if err != nil {
		t.Fatal(err)
	}
	data, err := cfg.Bytes()
	if err != nil {
		t.Fatal(err)
	}
	return data
}

func (te *tenant) talosconfig(t *testing.T) *clientconfig.Config {
	t.Helper()
	tc, err := te.input.Talosconfig()
	if err != nil {
		t.Fatal(err)
	}
	return tc
}

// dial connects to a machine with the tenant's admin certificate.
func (te *tenant) dial(t *testing.T, addr netip.Addr) *client.Client {
	t.Helper()
	c, err := client.New(t.Context(), client.WithConfig(te.talosconfig(t)), client.WithEndpoints(addr.String()), fastReconnect)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

func dialInsecure(t *testing.T, addr netip.Addr) *client.Client {
	t.Helper()
	c, err := client.New(t.Context(), client.WithTLSConfig(&tls.Config{InsecureSkipVerify: true}), client.WithEndpoints(addr.String()), fastReconnect)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

func timeoutCtx(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	t.Cleanup(cancel)
	return ctx
}

func stage(t *testing.T, c *client.Client) (*runtime.MachineStatusSpec, error) {
	r, err := safe.StateGetByID[*runtime.MachineStatus](timeoutCtx(t), c.COSI, runtime.MachineStatusID)
	if err != nil {
		return nil, err
	}
	return r.TypedSpec(), nil
}

func waitStage(t *testing.T, c *client.Client, want runtime.MachineStage, ready bool) {
	t.Helper()
	wait.NoError(t, fmt.Sprintf("stage %s ready=%t", want, ready), func() error {
		st, err := stage(t, c)
		if err != nil {
			return err
		}
		if st.Stage != want || st.Status.Ready != ready {
			return fmt.Errorf("stage %s, ready %t, unmet %v", st.Stage, st.Status.Ready, st.Status.UnmetConditions)
		}
		return nil
	})
}

func applyMaintenance(t *testing.T, m *talosim.Machine, data []byte) {
	t.Helper()
	c := dialInsecure(t, m.Address())
	waitStage(t, c, runtime.MachineStageMaintenance, true)
	if _, err := c.ApplyConfiguration(timeoutCtx(t), applyRequest(data)); err != nil {
		t.Fatal(err)
	}
}

// createCluster bootstraps a cluster and waits until it is ready. The first controlPlanes machines
// are control planes and the rest are workers.
func createCluster(t *testing.T, machines []*talosim.Machine, controlPlanes int) *tenant {
	t.Helper()
	te := newTenant(t, "prod", machines[0].Address())
	for i, m := range machines {
		typ := machine.TypeWorker
		if i < controlPlanes {
			typ = machine.TypeControlPlane
		}
		applyMaintenance(t, m, te.config(t, typ))
	}
	c := te.dial(t, machines[0].Address())
	wait.NoError(t, "bootstrap", func() error { return c.Bootstrap(timeoutCtx(t), bootstrapRequest()) })
	for _, m := range machines {
		waitStage(t, te.dial(t, m.Address()), runtime.MachineStageRunning, true)
	}
	return te
}

func coreClient(t *testing.T, kubeconfig []byte) *coreclient.CoreV1Client {
	t.Helper()
	rest, err := clientcmd.RESTConfigFromKubeConfig(kubeconfig)
	if err != nil {
		t.Fatal(err)
	}
	cs, err := coreclient.NewForConfig(rest)
	if err != nil {
		t.Fatal(err)
	}
	return cs
}

func serverVersion(c *coreclient.CoreV1Client) (*version.Info, error) {
	return discovery.NewDiscoveryClient(c.RESTClient()).ServerVersion()
}

func nodeUID(t *testing.T, te *tenant, addr netip.Addr, name string) string {
	t.Helper()
	kc, err := te.dial(t, addr).Kubeconfig(timeoutCtx(t))
	if err != nil {
		t.Fatal(err)
	}
	n, err := coreClient(t, kc).Nodes().Get(timeoutCtx(t), name, metav1.GetOptions{})
	if err != nil {
		t.Fatal(err)
	}
	return string(n.UID)
}
