// Command terraform-provider-talos is the Talos provider as a standalone OpenTofu plugin.
package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/hashicorp/go-plugin"
	"github.com/hashicorp/terraform-plugin-framework/providerserver"

	"freehold.dev/freehold/internal/kernel/fspath"
	talosprovider "freehold.dev/freehold/internal/tfprovider/talos"
)

// version is set by the linker.
var version = "dev"

func main() {
	fspath.InitProcess(fspath.PrivateUmask)
	if len(os.Args) == 2 && (os.Args[1] == "version" || os.Args[1] == "--version") {
		fmt.Fprintln(os.Stdout, "terraform-provider-talos", version)
		return
	}
	if !canHoldSocket(cmp.Or(os.Getenv(plugin.EnvUnixSocketDir), os.TempDir())) {
		_ = os.Setenv(plugin.EnvUnixSocketDir, "/tmp")
	}
	err := providerserver.Serve(context.Background(), talosprovider.New(version), providerserver.ServeOpts{Address: talosprovider.Address, ProtocolVersion: 6})
	if err != nil {
		fmt.Fprintln(os.Stderr, "terraform-provider-talos:", err)
		os.Exit(1)
	}
}

// canHoldSocket reports whether the plugin's socket can be in dir. Its address is sent to OpenTofu
// in a line of fields that are separated by "|".
func canHoldSocket(dir string) bool {
	return len(dir+"/plugin4294967295") <= fspath.MaxSocket && !strings.ContainsAny(dir, "|\n")
}
