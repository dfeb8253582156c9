// Package cloudprovidertest runs controllers for tenants whose VMs are on simulated hosts.
package cloudprovidertest

import (
	"context"
	"crypto/ed25519"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/hosts"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/atlas/loadbalancers"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloudprovider"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Env is a region with the hosts h1 and h2, an address pool, and the controllers of Atlas.
type Env struct {
	*atlastest.Region
	t       testing.TB
	targets sync.Map // tenant name to kubeprobe.Target
	// Connections counts the clients that the controllers have asked for.
	Connections atomic.Int64
}

// New starts a region. It works in virtual time.
func New(t testing.TB) *Env {
	t.Helper()
	e := &Env{Region: atlastest.NewRegion(t, cloud.Kinds()...), t: t}
	e.MigrationTime = 100 * time.Millisecond
	e.AddImage("talos")
	e.AddHost("h1", atlastest.Capacity(16<<10))
	e.AddHost("h2", atlastest.Capacity(16<<10))
	pool := &atlasv1.AddressPool{Metadata: meta.Metadata{Name: "lan"}, Spec: atlasv1.AddressPoolSpec{Ranges: []string{"192.0.2.1-192.0.2.50"}}}
	_, err := addresses.Pools(addresses.DefaultMesh).Create(t.Context(), e.Store, resource.Request{}, pool)
	must(t, err)

	signer := metal.Signer{KeyID: "test", Key: ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))}
	machines := vms.New(vms.Config{Store: e.Store, Connect: e.Connect, Mesh: addresses.DefaultMesh, ImageSpec: images.New(images.Config{}).ImageSpec})
	disks := volumes.New(volumes.Config{Store: e.Store, Connect: e.Connect, Hold: machines.Hold})
	balancers := &loadbalancers.Controller{Store: e.Store, Logger: slog.New(slog.DiscardHandler), Mesh: addresses.DefaultMesh}
	syncer := hosts.NewSyncer(hosts.Config{
		Store: e.Store, Connect: e.Connect, Logger: slog.New(slog.DiscardHandler), Mesh: addresses.DefaultMesh,
		TrustedKey: signer.TrustedKey(), Observe: machines.Observe, ObserveVolumes: disks.Observe, Balancers: balancers,
	})
	mover := migrations.New(migrations.Config{Store: e.Store, Connect: e.Connect, Signer: signer, Informed: syncer.Informed, Hold: machines.Hold})
	e.Run(machines.Add, disks.Add, mover.Add, syncer.Add, balancers.Add)
	testkit.Run(t, syncer.Run)
	return e
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Start runs controllers until the test ends or stop is called.
func (e *Env) Start(controllers ...cloudprovider.Controller) (stop func()) {
	runner := &cloudprovider.Runner{
		Store: e.Store, Controllers: controllers,
		Logger: slog.New(slog.NewTextHandler(e.t.Output(), &slog.HandlerOptions{Level: slog.LevelDebug})),
		Connect: func(_ context.Context, s *cluster.Snapshot) (*kubeprobe.Client, error) {
			e.Connections.Add(1)
			target, _ := e.targets.Load(s.Tenant.Name)
			return kubeprobe.NewClient(target.(kubeprobe.Target))
		},
	}
	stopManager := e.Run(runner.Add)
	stopRunner := testkit.Run(e.t, runner.Run)
	return func() {
		stopManager()
		stopRunner()
	}
}

// AddTenant stores a running tenant whose Kubernetes API is api. It has the VMs, machines and Nodes
// NAME-1 on h1 and NAME-2 on h2.
func (e *Env) AddTenant(name string, api *API) *cloud.Tenant {
	e.t.Helper()
	e.targets.Store(name, api.target)
	tenant := &cloud.Tenant{Name: name, Status: cloudv1.TenantStatus{APIReady: true}}
	group := &cloud.NodeGroup{Name: cloud.SubName(name, "workers"), Spec: cloudv1.NodeGroupSpec{ProviderClass: cloud.ClassAtlas}}
	e.Update(func(tx store.Tx) error { return cloud.Tenants.Create(tx, tenant) })
	e.Update(func(tx store.Tx) error { return cloud.NodeGroups.Create(tx, group) })
	for _, n := range []string{"1", "2"} {
		node := name + "-" + n
		m := &cloud.Machine{Name: node, Labels: workerLabels(name)}
		m.Spec.ManagementAddress = e.createVM(tenant, node, "h"+n).String()
		m.Status.Network.Hostname = node
		e.Update(func(tx store.Tx) error { return cloud.Machines.Create(tx, m) })
		api.Create("/api/v1/nodes", `{apiVersion: v1, kind: Node, metadata: {name: %s}}`, node)
	}
	return tenant
}

func workerLabels(tenant string) map[string]string {
	return map[string]string{cloudv1.LabelTenant: tenant, cloudv1.LabelNodeGroup: "workers", cloudv1.LabelRole: string(cloudv1.RoleWorker)}
}

func (e *Env) createVM(tenant *cloud.Tenant, name, host string) netip.Addr {
	e.t.Helper()
	vm := &atlasv1.VirtualMachine{Metadata: meta.Metadata{Name: name, Labels: workerLabels(tenant.Name)}}
	vm.Metadata.Labels[atlasv1.LabelOwner] = tenant.UID
	vm.Spec = atlasv1.VirtualMachineSpec{
		Image: "talos", UserData: "version: v1alpha1",
		Network:   atlasv1.RoutedNetwork{Name: "tenant-" + tenant.UID, AddressPool: "lan"},
		Placement: atlasv1.Placement{HostSelector: atlasv1.LabelHost + "=" + host},
	}
	_, err := vms.Definition(addresses.DefaultMesh).Create(e.t.Context(), e.Store, resource.Request{}, vm)
	must(e.t, err)
	return wait.Until(e.t, "VM "+name+" is ready", func() (atlasv1.VirtualMachineStatus, bool) {
		status := atlastest.Get(e.Region, atlas.VMs, name).Status
		return status, atlas.IsTrue(status.Readiness, meta.ConditionReady)
	}).PublicIPv4
}

// Migrate moves a VM to host, and waits for that.
func (e *Env) Migrate(vm, host string) {
	e.t.Helper()
	atlastest.Edit(e.Region, atlas.VMs, vm, func(vm *atlas.VM) { vm.Spec.Placement.HostSelector = "" })
	migration := &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: vm, Host: host}}
	_, err := migrations.Definition().Create(e.t.Context(), e.Store, resource.Request{}, migration)
	must(e.t, err)
	wait.Until(e.t, vm+" is on "+host, func() (atlasv1.VirtualMachineStatus, bool) {
		status := atlastest.Get(e.Region, atlas.VMs, vm).Status
		return status, status.Host == host && status.Migration == ""
	})
}

// Condition returns a condition of a tenant, or the zero value.
func (e *Env) Condition(tenant, kind string) meta.Condition {
	return cluster.Condition(atlastest.Get(e.Region, cloud.Tenants, tenant).Status.Conditions, kind)
}
