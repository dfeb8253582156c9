package images

import (
	"net/http"
	"os"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
)

func sample(name string) []byte {
	return must(os.ReadFile("../../kernel/diskimage/testdata/" + name + ".gz"))
}

func TestOnlyUsableDisksAreStored(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		url := f.mirror(func(w http.ResponseWriter, _ *http.Request) { w.Write([]byte("<html>")) })
		f.ok(f.createImage("a", fromURL(url, "")))
		await(f, atlas.Images, "a", reasonFailed, "web page")
		f.fails(f.upload("a", "rootfs", sample("child.vmdk")), "needs its parent")
		f.fails(f.upload("a", "rootfs", make([]byte, 2<<20)), "not a disk")
		f.fails(f.upload("a", "rootfs", []byte("XFSB")), "with a kernel")
		f.fails(f.upload("a", "rootfs", sample("data.vmdk")), "neither BIOS boot code")
		f.expectBlobs()

		f.ok(f.createImage("forced", atlasv1.ImageSpec{RootFS: &atlasv1.ImageSource{}, Firmware: "uefi"}))
		f.ok(f.upload("forced", "rootfs", sample("data.vmdk")))

		f.ok(f.upload("a", "rootfs", sample("stream.vmdk")))
		c := await(f, atlas.Images, "a", reasonStored, "").Status.Content
		if c.Format != "vmdk" || c.DiskMiB != 2 || c.Hardware.DiskBus != "sata" || c.Hardware.NICModel != "e1000" {
			t.Errorf("the VMDK has %+v", c)
		}
		f.uploadImage("cd", sample("uefi.iso"))
		c = await(f, atlas.Images, "cd", reasonStored, "").Status.Content
		if c.Format != atlasv1.FormatISO || c.Firmware != "uefi" || c.Hardware.Firmware != "uefi" {
			t.Errorf("the ISO has %+v", c)
		}
	})
}
