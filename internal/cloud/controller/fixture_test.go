// These tests make thousands of TLS handshakes, and ML-KEM is a third of the cost of each.
//go:debug tlsmlkem=0

package controller

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/memnet"
	"freehold.dev/freehold/internal/testkit/wait"
)

// virtualTimeout bounds waits in virtual time, where controllers run with their default intervals.
const virtualTimeout = 5 * time.Minute

// secretsVersion is the last Talos version whose secrets have no RSA key, which is slow to generate.
const secretsVersion = "1.6.0"

// fixture is a real store and simulated machines on an in-memory network. It runs in a synctest bubble.
type fixture struct {
	t       *testing.T
	store   store.Store
	sim     *talosim.Sim
	dialer  machineapi.Dialer
	secrets *fakeSecrets
	archive *etcdarchive.Archive
	region  cluster.Region // optional
}

// fakeSecrets serves the secrets that a test publishes.
type fakeSecrets struct {
	mu      sync.Mutex
	tenants map[string]*talos.Secrets
	calls   int
}

func (f *fakeSecrets) TenantSecrets(_ context.Context, tenant string) (*talos.Secrets, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.calls++
	if s := f.tenants[tenant]; s != nil {
		return s, nil
	}
	return nil, apply.ErrNoSecrets
}

func (f *fakeSecrets) publish(tenant string, s *talos.Secrets) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.tenants[tenant] = s
}

// count returns the number of calls to TenantSecrets. Every probe of a tenant makes at least one.
func (f *fakeSecrets) count() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.calls
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	network := new(memnet.Network)
	return &fixture{
		t: t, store: testkit.Store(t, append(cloud.Kinds(), differences.Type.Kind)...), dialer: network.Dial,
		sim:     newSim(t, talosim.Options{Timing: talosim.Demo, Listen: network.Listen}),
		archive: newArchive(t.TempDir()),
		secrets: &fakeSecrets{tenants: map[string]*talos.Secrets{}},
	}
}

func newArchive(dir string) *etcdarchive.Archive {
	return &etcdarchive.Archive{Blobs: blob.Dir(dir), DeriveKey: func(use string) []byte { return []byte(use) }}
}

func newSim(t *testing.T, options talosim.Options) *talosim.Sim {
	t.Helper()
	sim, err := talosim.New(options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { sim.Close() })
	return sim
}

// runControllers runs the controllers until stop is called or the test ends.
func runControllers(t *testing.T, m *reconcile.Manager, controllers ...reconcile.Controller) (stop func()) {
	t.Helper()
	for _, c := range controllers {
		if err := m.Add(c); err != nil {
			t.Fatal(err)
		}
	}
	return testkit.Run(t, m.Run)
}

// testResolver resolves "ADDRESS.test" to ADDRESS, and no other name.
type testResolver struct{}

func (testResolver) LookupHost(_ context.Context, name string) ([]string, error) {
	if address, ok := strings.CutSuffix(name, ".test"); ok {
		return []string{address}, nil
	}
	return nil, fmt.Errorf("lookup %s: no such host", name)
}

func (r *fixture) config(applier Applier) Config {
	return Config{
		Store: r.store, Applier: applier, Modules: provider.Default(), Dialer: r.dialer, Archive: r.archive, Logger: slog.New(slog.DiscardHandler),
		CheckProtection: resource.Registry{cloudapi.Machines(cloud.Rules{}, nil)}.CheckProtection,
		Region:          r.region,
		Resolver:        testResolver{},
		Rules:           cloud.Rules{Talos: cloudapi.TalosRules{}, Providers: provider.Default()},
		// Virtual time is free, but the polling in it is not.
		Timing: cluster.Timing{SettleControlPlane: 5 * time.Second, SettleKubelet: talosim.Demo.NodeLost + 5*time.Second},
	}
}

// run runs only the named controllers. The tenant controller brings the two that it waits for.
func (r *fixture) run(m *reconcile.Manager, applier Applier, names ...string) (stop func()) {
	if slices.Contains(names, TenantName) {
		names = append(names, "snapshots", "restore")
	}
	c, all := build(m, r.config(applier))
	r.t.Cleanup(c.Close)
	return runControllers(r.t, m, cluster.Filter(all, func(c reconcile.Controller) bool { return slices.Contains(names, c.Name) })...)
}

// start runs the prober and the status controller until the test ends.
func (r *fixture) start() {
	r.t.Helper()
	r.run(reconcile.New(r.store, nil, nil), newFakeApplier(r, 0), proberName, "status", "drain")
}

func (r *fixture) update(f func(store.Tx) error) {
	r.t.Helper()
	if err := r.store.Update(r.t.Context(), f); err != nil {
		r.t.Fatal(err)
	}
}

// machines adds simulated machines and registers them, unassigned.
func (r *fixture) machines(n int) []*talosim.Machine {
	r.t.Helper()
	addresses, err := talosim.FreeAddresses(n)
	if err != nil {
		r.t.Fatal(err)
	}
	var out []*talosim.Machine
	for _, a := range addresses {
		m, err := r.sim.Add(talosim.MachineSpec{Address: a})
		if err != nil {
			r.t.Fatal(err)
		}
		out = append(out, m)
		r.update(func(tx store.Tx) error {
			m := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: at(a)}}
			m.Name = "m-" + a.String()
			return cloud.Machines.Create(tx, m)
		})
	}
	return out
}

func at(a netip.Addr) string { return netip.AddrPortFrom(a, talosim.TalosPort).String() }

func (r *fixture) machine(m *talosim.Machine) *cloud.Machine {
	r.t.Helper()
	var out *cloud.Machine
	err := r.store.View(r.t.Context(), func(rd store.Reader) (err error) {
		out, err = cloud.Machines.Get(rd, "m-"+m.Address().String())
		return err
	})
	if err != nil {
		r.t.Fatal(err)
	}
	return out
}

func (r *fixture) tenant(name string) *cloud.Tenant {
	r.t.Helper()
	var out *cloud.Tenant
	err := r.store.View(r.t.Context(), func(rd store.Reader) (err error) {
		out, err = cloud.Tenants.Get(rd, name)
		return err
	})
	if err != nil {
		r.t.Fatal(err)
	}
	return out
}

func (r *fixture) revision() (rev int64) {
	r.t.Helper()
	err := r.store.View(r.t.Context(), func(rd store.Reader) error { rev = rd.Revision(); return nil })
	if err != nil {
		r.t.Fatal(err)
	}
	return rev
}

// untilMachine waits until ok accepts the machine's status.
func (r *fixture) untilMachine(m *talosim.Machine, what string, ok func(cloudv1.MachineStatus) bool) cloudv1.MachineStatus {
	r.t.Helper()
	return wait.Within(r.t, virtualTimeout, "machine "+m.Address().String()+": "+what, func() (cloudv1.MachineStatus, bool) {
		s := r.machine(m).Status
		return s, ok(s)
	})
}

func (r *fixture) untilTenant(name, what string, ok func(cloudv1.TenantStatus) bool) cloudv1.TenantStatus {
	r.t.Helper()
	return wait.Within(r.t, virtualTimeout, "tenant "+name+": "+what, func() (cloudv1.TenantStatus, bool) {
		s := r.tenant(name).Status
		return s, ok(s)
	})
}

// testCluster is a tenant with one control-plane group "cp" and one worker group "w" of the given machines.
type testCluster struct {
	name    string
	secrets *talos.Secrets
	cp, w   []*talosim.Machine
}

// createCluster stores the tenant and binds the machines to it.
func (r *fixture) createCluster(name string, machines []*talosim.Machine, controlPlanes int) *testCluster {
	r.t.Helper()
	secrets, err := talos.NewSecrets(secretsVersion)
	if err != nil {
		r.t.Fatal(err)
	}
	c := &testCluster{name: name, secrets: secrets, cp: machines[:controlPlanes], w: machines[controlPlanes:]}
	r.update(func(tx store.Tx) error {
		t := &cloud.Tenant{Spec: cloudv1.TenantSpec{
			KubernetesVersion: "1.35.0", TalosVersion: "1.12.6",
			ControlPlaneEndpoint: fmt.Sprintf("https://%s:%d", c.cp[0].Address(), talosim.KubernetesPort),
		}}
		t.Name = name
		if err := cloud.Tenants.Create(tx, t); err != nil {
			return err
		}
		for group, role := range map[string]cloudv1.Role{"cp": cloudv1.RoleControlPlane, "w": cloudv1.RoleWorker} {
			of := c.cp
			if role == cloudv1.RoleWorker {
				of = c.w
			}
			g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: len(of), ProviderClass: "metal"}}
			g.Name = cloud.SubName(name, group)
			g.Labels = map[string]string{cloudv1.LabelTenant: name, cloudv1.LabelRole: string(role)}
			if err := cloud.NodeGroups.Create(tx, g); err != nil {
				return err
			}
			for _, m := range of {
				bound, err := cloud.Machines.Get(tx, "m-"+m.Address().String())
				if err != nil {
					return err
				}
				bound.Labels = map[string]string{cloudv1.LabelTenant: name, cloudv1.LabelNodeGroup: group, cloudv1.LabelRole: string(role)}
				if err := cloud.Machines.Update(tx, bound); err != nil {
					return err
				}
			}
		}
		return nil
	})
	return c
}

// configure sends each machine its configuration, and bootstraps etcd on the first control plane.
func (r *fixture) configure(c *testCluster) {
	r.t.Helper()
	t := r.tenant(c.name)
	for role, machines := range map[cloudv1.Role][]*talosim.Machine{cloudv1.RoleControlPlane: c.cp, cloudv1.RoleWorker: c.w} {
		g := &cloud.NodeGroup{}
		g.Labels = map[string]string{cloudv1.LabelRole: string(role)}
		text, err := talos.Generate(talos.InputOf(t, nil, g), c.secrets)
		if err != nil {
			r.t.Fatal(err)
		}
		for _, m := range machines {
			wait.NoError(r.t, "the machine accepts its configuration", func() error {
				return r.call(r.t.Context(), at(m.Address()), c.secrets, applyConfig(text))
			})
		}
	}
	wait.NoError(r.t, "etcd is bootstrapped", func() error {
		return r.call(r.t.Context(), at(c.cp[0].Address()), c.secrets, bootstrapEtcd)
	})
}

// secured returns an admin client for a machine of the cluster.
func (r *fixture) secured(c *testCluster, m *talosim.Machine) *machineapi.Client {
	r.t.Helper()
	var creds machineapi.Credentials
	var err error
	if creds.CA, creds.Certificate, creds.Key, err = c.secrets.ClientCredentials(time.Hour); err != nil {
		r.t.Fatal(err)
	}
	api, err := r.dialer.DialSecured(at(m.Address()), creds)
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(api.Close)
	return api
}

// talosCall is a request that the OpenTofu provider sends in production.
type talosCall func(context.Context, machinepb.MachineServiceClient) error

func applyConfig(text []byte) talosCall {
	return func(ctx context.Context, c machinepb.MachineServiceClient) error {
		_, err := c.ApplyConfiguration(ctx, &machinepb.ApplyConfigurationRequest{Data: text, Mode: machinepb.ApplyConfigurationRequest_AUTO})
		return err
	}
}

func bootstrapEtcd(ctx context.Context, c machinepb.MachineServiceClient) error {
	_, err := c.Bootstrap(ctx, &machinepb.BootstrapRequest{})
	if client.StatusCode(err) == codes.AlreadyExists {
		return nil
	}
	return err
}

// call sends one request as the cluster's administrator, whether or not the machine is configured.
func (r *fixture) call(ctx context.Context, address string, secrets *talos.Secrets, request talosCall) error {
	_, cert, key, err := secrets.ClientCredentials(time.Hour)
	if err != nil {
		return err
	}
	pair, err := tls.X509KeyPair(cert, key)
	if err != nil {
		return err
	}
	target, err := cloudv1.ParseMachineAddress(address)
	if err != nil {
		return err
	}
	conn, err := grpc.NewClient("passthrough:///"+target.String(),
		grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{pair}})),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) { return r.dialer(ctx, "tcp", address) }))
	if err != nil {
		return err
	}
	defer conn.Close()
	return request(ctx, machinepb.NewMachineServiceClient(conn))
}
