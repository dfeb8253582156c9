//go:build integration

package atlas_test

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/go-plugin"
	"github.com/hashicorp/terraform-plugin-framework/providerserver"
	"github.com/hashicorp/terraform-plugin-go/tfprotov6/tf6server"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud/tofu"
	atlasprovider "freehold.dev/freehold/internal/tfprovider/atlas"
)

// workspace returns a function that runs tofu on a configuration, with the provider in this process.
// The function fails the test unless the output contains want.
func (c *cloud) workspace() func(command, config, want string) {
	t := c.t
	for _, name := range []string{"TF_LOG_SDK", "TF_LOG_SDK_PROTO", "TF_LOG_SDK_FRAMEWORK"} {
		t.Setenv(name, "off")
	}
	attach, done := make(chan *plugin.ReattachConfig), make(chan struct{})
	go tf6server.Serve(atlasprovider.Address, providerserver.NewProtocol6(atlasprovider.New("test")()),
		tf6server.WithDebug(t.Context(), attach, done), tf6server.WithoutLogStderrOverride())
	t.Cleanup(func() { <-done })
	served := <-attach
	providers := must(json.Marshal(map[string]any{atlasprovider.Address: map[string]any{
		"Protocol": served.Protocol, "ProtocolVersion": served.ProtocolVersion, "Pid": served.Pid, "Test": true,
		"Addr": map[string]string{"Network": served.Addr.Network(), "String": served.Addr.String()},
	}}))
	binary := must(tofu.Find(t.Context(), os.Getenv("FREEHOLD_TOFU")))
	dir := t.TempDir()
	header := fmt.Sprintf(`
		terraform {
			required_providers { atlas = { source = "freehold/atlas" } }
		}
		provider "atlas" {
			server = %q
			token  = %q
		}`, c.URL, c.Token)
	return func(command, config, want string) {
		t.Helper()
		if err := os.WriteFile(filepath.Join(dir, "main.tf"), []byte(header+config), 0o600); err != nil {
			t.Fatal(err)
		}
		cmd := exec.CommandContext(t.Context(), binary.Path, command, "-auto-approve", "-no-color")
		cmd.Dir = dir
		cmd.Env = []string{"HOME=" + dir, "TF_REATTACH_PROVIDERS=" + string(providers)}
		if out, err := cmd.CombinedOutput(); !strings.Contains(string(out), want) {
			t.Fatalf("tofu %s: %v; want %q in:\n%s", command, err, want, out)
		}
	}
}

func TestFailoverArgument(t *testing.T) {
	c := newCloud(t)
	run := c.workspace()
	cluster := &atlasv1.CephPool{Monitors: []string{"192.0.2.1"}, Pool: "vms", User: "server", Key: atlastest.CephKey}
	must(client.StoragePools(c.Admin).Create(t.Context(), &atlasv1.StoragePool{
		Metadata: meta.Metadata{Name: "ceph"}, Spec: atlasv1.StoragePoolSpec{Driver: atlasv1.DriverCeph, Ceph: cluster},
	}))
	vms := client.VirtualMachines(c.Admin)
	apply := func(argument, output string, want bool) {
		t.Helper()
		run("apply", fmt.Sprintf(`
			resource "atlas_virtual_machine" "db" {
				name         = "db"
				owner        = "shop"
				image        = "talos"
				storage_pool = "ceph"
				%s
			}`, argument), output)
		if got := must(vms.Get(t.Context(), "db")).Spec.Failover; got != want {
			t.Fatalf("with %q, spec.failover = %t", argument, got)
		}
	}
	const inPlace = "0 added, 1 changed, 0 destroyed"
	apply("failover = true", "1 added", true)
	apply("", inPlace, false)
	must(vms.Patch(t.Context(), "db", []byte(`{"spec": {"failover": true}}`)))
	apply("", "No changes", true)
	apply("failover = false", inPlace, false)
	apply("failover = true", inPlace, true)
}

func TestVolumes(t *testing.T) {
	c := newCloud(t)
	run := c.workspace()
	config := func(volume, vmA, vmB string) string {
		return fmt.Sprintf(`
			resource "atlas_volume" "data" {
				name  = "data"
				owner = "shop"
				%s
			}
			resource "atlas_virtual_machine" "a" {
				name  = "a"
				owner = "shop"
				image = "talos"
				%s
			}
			resource "atlas_virtual_machine" "b" {
				name  = "b"
				owner = "shop"
				image = "talos"
				%s
			}
			output "device" { value = atlas_volume.data.device }
			`, volume, vmA, vmB)
	}
	expect := func(vm string, sizeMiB int64) {
		t.Helper()
		s := must(client.Volumes(c.Admin).Get(t.Context(), "data")).Status
		if s.State != atlasv1.VolumeAttached || s.VirtualMachine != vm || s.SizeMiB != sizeMiB {
			t.Fatalf("status = %+v, want %d MiB attached to %s", s, sizeMiB, vm)
		}
	}
	const attached, none = "volumes = [atlas_volume.data.name]", "volumes = []"

	run("apply", config("size_mib = 64", attached, ""), `HARDDISK_data"`)
	run("apply", config("size_mib = 32", attached, ""), "size_mib must be at least 64")
	must(client.StoragePools(c.Admin).Create(t.Context(), &atlasv1.StoragePool{Metadata: meta.Metadata{Name: "fast"}}))
	const fast = "\nstorage_pool = \"fast\""
	run("apply", config("size_mib = 64"+fast, attached, ""), "Failed to move volume data")
	run("apply", config("size_mib = 64", attached, `storage_pool = "none"`), "Failed to move the boot disk of VM b")
	run("apply", config("size_mib = 64", attached, fast), "0 added, 1 changed, 0 destroyed")
	run("apply", config("size_mib = 64", attached, `storage_pool = "local"`), "0 added, 1 changed, 0 destroyed")
	expect("a", 64)
	run("apply", config("size_mib = 128", none, attached), "0 added, 3 changed, 0 destroyed")
	expect("b", 128)

	// Without the argument, the VM's volumes are neither changed nor drift.
	run("apply", config("size_mib = 128", none, `labels = { tier = "db" }`), "0 added, 1 changed, 0 destroyed")
	run("apply", config("size_mib = 128", none, `labels = { tier = "db" }`), "No changes")
	expect("b", 128)

	run("apply", config("size_mib = 128", none, none), "0 added, 1 changed, 0 destroyed")
	run("apply", config("size_mib = 128"+fast, none, none), "0 added, 1 changed, 0 destroyed")
	if s := must(client.Volumes(c.Admin).Get(t.Context(), "data")).Status; s.StoragePool != "fast" {
		t.Fatalf("status = %+v, want the pool fast", s)
	}

	run("apply", config("size_mib = 128", none, attached+"\nnetwork = \"other\""), "1 added, 0 changed, 1 destroyed")
	run("destroy", config("size_mib = 128", none, attached), "3 destroyed")
}
