//go:build integration

package atlas_test

import (
	"bytes"
	"os"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas/atlastest"
)

func TestHardware(t *testing.T) {
	c := newCloud(t)
	c.region.Host("h1").SetFeatures(atlastest.Features("br0"))
	iso := must(os.ReadFile("../../kernel/diskimage/testdata/hybrid.iso.gz"))
	image := &atlasv1.Image{Metadata: meta.Metadata{Name: "installer"}, Spec: atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}}}
	must(client.Images(c.Admin).Create(t.Context(), image))
	if err := c.Admin.UploadImageFile(t.Context(), "installer", atlasv1.FileRootFS, bytes.NewReader(iso), int64(len(iso))); err != nil {
		t.Fatal(err)
	}
	run := c.workspace()
	config := func(arguments string) string {
		return `
			resource "atlas_network" "lan" {
				name   = "lan"
				owner  = "home"
				bridge = "br0"
			}
			resource "atlas_virtual_machine" "nas" {
				name       = "nas"
				owner      = "home"
				network    = "none"
				depends_on = [atlas_network.lan]
				` + arguments + "\n}"
	}
	created := config(`
		cdroms      = ["installer"]
		secure_boot = true
		tpm         = true
		disk_bus    = "sata"
		boot_order  = ["cdrom0", "disk"]
		nics        = [{ network = "lan" }, { network = "lan", model = "e1000", mac = "02:00:00:00:00:AB" }]`)
	run("apply", created, "2 added")
	run("apply", created, "No changes")

	// Omitted arguments are left alone, and naming the present firmware is no change.
	changed := config(`
		cdroms     = [""]
		firmware   = "uefi"
		disk_bus   = "virtio"
		boot_order = []`)
	run("apply", changed, "0 added, 1 changed, 0 destroyed")
	run("apply", changed, "No changes")
	if s := c.vm("nas").Spec; !s.Hardware.TPM || len(s.NICs) != 2 || s.CDROMs[0].Image != "" {
		t.Errorf("spec = %+v", s)
	}
	run("apply", config("cdroms = []\nfirmware = \"bios\""), "spec.hardware.firmware")
	run("destroy", changed, "2 destroyed")
}
