package atlas_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// A host that is force-removed during a migration misses its end, and returns with a locked VM.
func TestRejoinAfterMigration(t *testing.T) {
	for _, test := range []struct {
		removed []string
		// host has the VM when the hosts are removed. It is the only one that rejoins.
		host string
	}{{[]string{"h1"}, "h1"}, {[]string{"h1", "h2"}, "h1"}, {[]string{"h1", "h2"}, "h2"}} {
		t.Run(fmt.Sprint(test), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				c := newChaos(t, 1)
				c.MigrationTime = time.Minute
				c.Host("h2").Intercept(func(r *http.Request) atlastest.Fault {
					if strings.HasSuffix(r.URL.Path, "/finish") {
						return atlastest.Hang
					}
					return atlastest.NoFault
				})
				until := func(what string, ok func(*atlas.VM) bool) {
					t.Helper()
					wait.Within(t, time.Hour, what, func() (*atlas.VM, bool) {
						vm := atlastest.Get(c.Region, atlas.VMs, "web")
						return vm, ok(vm)
					})
				}
				ready := func(vm *atlas.VM) bool { return atlas.IsTrue(vm.Status.Readiness, meta.ConditionReady) }
				web := &atlasv1.VirtualMachine{Metadata: meta.Metadata{Name: "web"}, Spec: atlasv1.VirtualMachineSpec{Image: "debian"}}
				_, err := vmKind.Create(t.Context(), c.Store, resource.Request{}, web)
				c.did(err, "create")
				until("the VM runs", ready)
				_, err = migrationKind.Create(t.Context(), c.Store, resource.Request{}, &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: "web", Host: "h2"}})
				c.did(err, "migrate")
				until("the VM is locked", func(vm *atlas.VM) bool {
					return vm.Status.Host == test.host && c.Host(test.host).VM(vm.Status.ID).Migration != nil
				})

				returning := atlastest.Get(c.Region, atlas.Hosts, test.host)
				for _, name := range test.removed {
					c.Host(name).SetDown(true)
				}
				c.Update(func(tx store.Tx) (err error) {
					for _, name := range test.removed {
						_, err = tx.Delete(atlas.Hosts.Kind.Name, name, 0)
					}
					return err
				})
				until("the VM is lost", func(vm *atlas.VM) bool { return vm.Status.State == atlasv1.StateLost })

				c.Host("h2").Intercept(nil)
				c.Host(test.host).SetDown(false)
				c.Update(func(tx store.Tx) error {
					return atlas.Hosts.Create(tx, &atlas.Host{Name: test.host, Status: returning.Status})
				})
				until("the VM returns", func(vm *atlas.VM) bool { return ready(vm) && vm.Status.Host == test.host })
			})
		})
	}
}
