//go:build integration

package atlas_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/pools"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/publishers/publisherstest"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/wait"
	atlasprovider "freehold.dev/freehold/internal/tfprovider/atlas"
	talosprovider "freehold.dev/freehold/internal/tfprovider/talos"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "tofu-run" {
		os.Exit(tofu.RunMain(context.Background(), os.Args[2:], tofu.Providers{
			talosprovider.Address: talosprovider.NewEmbedded("test"), atlasprovider.Address: atlasprovider.New("test"),
		}))
	}
	os.Exit(tofutest.Run(m))
}

// cloud is a server with real OpenTofu and simulated hosts, whose VMs are simulated Talos machines.
type cloud struct {
	*servertest.Server
	t      *testing.T
	data   string
	region *atlastest.Region
	sim    *talosim.Sim
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newCloud(t *testing.T) *cloud {
	var region atomic.Pointer[atlastest.Region]
	config := servertest.Config(t)
	config.Tofu, config.ApplyDeadline, config.ApplyDebounce = os.Getenv("FREEHOLD_TOFU"), 5*time.Minute, 100*time.Millisecond
	config.ChangeSettle, config.Hooks.NoCloudControllers = time.Millisecond, false
	config.ImageMirror = publisherstest.Mirror(t)
	config.Hooks.OpenCeph = func(client ceph.Client) pools.Cluster { return region.Load().OpenCeph(client) }
	config.Hooks.Connect = func(h *atlas.Host) *metal.Client { return region.Load().Connect(h) }
	c := &cloud{t: t, data: must(filepath.EvalSymlinks(string(config.Data))), sim: must(talosim.New(talosim.Options{Timing: talosim.Fast}))}
	t.Cleanup(func() { c.sim.Close() })
	c.Server = servertest.Start(t, config)
	c.region = atlastest.NewRegionIn(t, c.Store)
	region.Store(c.region)
	c.region.AddHost("h1", atlastest.Capacity(4096))
	c.region.AddHost("h2", atlastest.Capacity(4096))
	image := &atlasv1.Image{Metadata: meta.Metadata{Name: "talos"}, Spec: atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}}}
	must(client.Images(c.Admin).Create(t.Context(), image))
	if err := c.Admin.UploadImageFile(t.Context(), "talos", atlasv1.FileRootFS, strings.NewReader(strings.Repeat("\x90", 510)+"\x55\xaa"), 512); err != nil {
		t.Fatal(err)
	}
	// The API rejects loopback addresses.
	servertest.Put(t, c.Server, atlas.AddressPools, "lan", func(pool *atlas.AddressPool) {
		for _, a := range must(talosim.FreeAddresses(9)) {
			pool.Spec.Ranges = append(pool.Spec.Ranges, a.String())
		}
	})
	var wg sync.WaitGroup
	wg.Go(c.runGuests)
	wg.Go(c.runBalancers)
	t.Cleanup(wg.Wait)
	return c
}

// runGuests keeps a simulated machine at the public address of each running VM.
func (c *cloud) runGuests() {
	booted := map[netip.Addr]string{}
	for ctx := c.t.Context(); ctx.Err() == nil; <-time.After(50 * time.Millisecond) {
		vms := atlastest.List(c.region, atlas.VMs)
		for addr, uid := range booted {
			if !slices.ContainsFunc(vms, func(vm *atlas.VM) bool { return vm.UID == uid }) {
				c.sim.Remove(addr)
				delete(booted, addr)
			}
		}
		for _, vm := range vms {
			if addr := vm.Status.PublicIPv4; vm.Status.State == atlasv1.StateRunning && vm.Spec.UserData != "" && booted[addr] == "" {
				booted[addr] = vm.UID
				spec := talosim.MachineSpec{Address: addr, Hostname: vm.Name, UserData: vm.Spec.UserData, Disks: []talosim.DiskSpec{{Name: "vda", GiB: 20}}}
				if build, ok := publishers.ParseTalosImage(vm.Spec.Image); ok {
					spec.TalosVersion, spec.Schematic = build.Version, build.Schematic
				}
				if _, err := c.sim.Add(spec); err != nil {
					c.t.Error(err)
				}
			}
		}
	}
}

func (c *cloud) createTenant() { c.createTenantOf(cloudv1.NodeGroupSpec{Count: 1}) }

// createTenantOf creates a tenant whose control plane and workers have the given spec.
func (c *cloud) createTenantOf(spec cloudv1.NodeGroupSpec) {
	spec.ProviderClass, spec.ProviderConfig = "atlas", json.RawMessage(`{"memoryMiB":512}`)
	must(client.Tenants(c.Admin).Create(c.t.Context(), &cloudv1.Tenant{Metadata: meta.Metadata{Name: "prod"}, Spec: cloudv1.TenantSpec{KubernetesVersion: "1.35.0"}}))
	for name, role := range map[string]cloudv1.Role{"prod-cp": cloudv1.RoleControlPlane, "prod-w": cloudv1.RoleWorker} {
		g := &cloudv1.NodeGroup{
			Metadata: meta.Metadata{Name: name, Labels: map[string]string{cloudv1.LabelRole: string(role)}},
			Spec:     spec,
		}
		must(client.NodeGroups(c.Admin, "prod").Create(c.t.Context(), g))
	}
}

func (c *cloud) editWorkers(spec string) {
	must(client.NodeGroups(c.Admin, "prod").Patch(c.t.Context(), "prod-w", []byte(`{"spec":`+spec+`}`)))
}

func (c *cloud) until(what string, observe func() (any, bool)) {
	c.t.Helper()
	wait.Within(c.t, 4*time.Minute, what, observe)
}

func (c *cloud) awaitCondition(kind string, status meta.ConditionStatus, message string) {
	c.t.Helper()
	c.until(fmt.Sprintf("%s to be %s: %s", kind, status, message), func() (any, bool) {
		s := must(client.Tenants(c.Admin).Get(c.t.Context(), "prod")).Status
		got := meta.FindCondition(s.Conditions, kind)
		return s.Conditions, got != nil && got.Status == status && strings.Contains(got.Message, message)
	})
}

// awaitObjects waits until exactly these VMs and reserved addresses exist.
func (c *cloud) awaitObjects(want ...string) {
	c.t.Helper()
	c.until(fmt.Sprint("the VMs and addresses ", want), func() (any, bool) {
		var vms, addresses []string
		for _, vm := range atlastest.List(c.region, atlas.VMs) {
			vms = append(vms, vm.Name)
		}
		for _, a := range atlastest.List(c.region, atlas.ReservedAddresses) {
			addresses = append(addresses, a.Name)
		}
		tenant, _ := client.Tenants(c.Admin).Get(c.t.Context(), "prod")
		return []any{vms, addresses, tenant}, slices.Equal(vms, want) && slices.Equal(addresses, want)
	})
}

func (c *cloud) awaitReady(vms ...string) {
	c.t.Helper()
	c.awaitObjects(vms...)
	c.awaitCondition(meta.ConditionReady, meta.ConditionTrue, "")
}

func (c *cloud) deleteTenant() {
	must(client.Tenants(c.Admin).Delete(c.t.Context(), "prod", client.DeleteOptions{}))
}

func (c *cloud) awaitDeletion() {
	c.t.Helper()
	c.until("the tenant to be deleted", func() (any, bool) {
		tenant, err := client.Tenants(c.Admin).Get(c.t.Context(), "prod")
		balancers := atlastest.List(c.region, atlas.LoadBalancers)
		return []any{tenant, balancers}, client.IsNotFound(err) && len(balancers) == 0
	})
}

func (c *cloud) vm(name string) *atlas.VM { return atlastest.Get(c.region, atlas.VMs, name) }

func TestForeignVMIsLeftAlone(t *testing.T) {
	c := newCloud(t)
	foreign := must(client.VirtualMachines(c.Admin).Create(t.Context(), &atlasv1.VirtualMachine{
		Metadata: meta.Metadata{Name: "prod-w-0", Labels: map[string]string{cloudv1.LabelTenant: "prod", atlasv1.LabelOwner: "someone"}},
		Spec:     atlasv1.VirtualMachineSpec{Image: "talos"},
	}))
	c.createTenant()
	c.awaitCondition(cloudv1.ConditionApplied, meta.ConditionFalse, "already exists")
	c.deleteTenant()
	c.awaitDeletion()
	vms, addresses := atlastest.List(c.region, atlas.VMs), atlastest.List(c.region, atlas.ReservedAddresses)
	if len(vms) != 1 || vms[0].UID != foreign.Metadata.UID || vms[0].Deleting() || len(addresses) > 0 {
		t.Errorf("VMs: %+v, addresses: %+v", vms, addresses)
	}
}
