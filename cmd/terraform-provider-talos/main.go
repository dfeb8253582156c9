// Command terraform-provider-talos is the Talos provider as a standalone OpenTofu plugin.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/hashicorp/terraform-plugin-framework/providerserver"

	talosprovider "freehold.dev/freehold/internal/tfprovider/talos"
)

// version is set by the linker.
var version = "dev"

func main() {
	if len(os.Args) == 2 && (os.Args[1] == "version" || os.Args[1] == "--version") {
		fmt.Fprintln(os.Stdout, "terraform-provider-talos", version)
		return
	}
	err := providerserver.Serve(context.Background(), talosprovider.New(version), providerserver.ServeOpts{Address: talosprovider.Address, ProtocolVersion: 6})
	if err != nil {
		fmt.Fprintln(os.Stderr, "terraform-provider-talos:", err)
		os.Exit(1)
	}
}
