// Command terraform-provider-atlas is the Atlas provider as a standalone OpenTofu plugin.
package main

import (
	"os"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/tfprovider"
	"freehold.dev/freehold/internal/tfprovider/atlas"
)

// version is set by the linker.
var version = "dev"

func main() {
	fspath.InitProcess(fspath.PrivateUmask)
	os.Exit(tfprovider.Main(atlas.Address, version, atlas.New(version)))
}
