// Command terraform-provider-talos is the Talos provider as a standalone OpenTofu plugin.
package main

import (
	"os"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/tfprovider"
	"freehold.dev/freehold/internal/tfprovider/talos"
)

// version is set by the linker.
var version = "dev"

func main() {
	fspath.InitProcess(fspath.PrivateUmask)
	os.Exit(tfprovider.Main(talos.Address, version, talos.New(version)))
}
