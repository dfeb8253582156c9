// Package tfprovider runs the OpenTofu providers in its subpackages as standalone plugins.
package tfprovider

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path"
	"strings"

	"github.com/hashicorp/go-plugin"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/providerserver"

	"freehold.dev/freehold/internal/kernel/fspath"
)

// Main serves the provider with the given source address, or prints its version if that is the only
// argument. It returns the exit code.
func Main(address, version string, factory func() provider.Provider) int {
	name := "terraform-provider-" + path.Base(address)
	if len(os.Args) == 2 && (os.Args[1] == "version" || os.Args[1] == "--version") {
		fmt.Fprintln(os.Stdout, name, version)
		return 0
	}
	if !canHoldSocket(cmp.Or(os.Getenv(plugin.EnvUnixSocketDir), os.TempDir())) {
		_ = os.Setenv(plugin.EnvUnixSocketDir, "/tmp")
	}
	if err := providerserver.Serve(context.Background(), factory, providerserver.ServeOpts{Address: address, ProtocolVersion: 6}); err != nil {
		fmt.Fprintln(os.Stderr, name+":", err)
		return 1
	}
	return 0
}

// canHoldSocket reports whether the plugin's socket can be in dir. Its address is sent to OpenTofu
// in a line of fields that are separated by "|".
func canHoldSocket(dir string) bool {
	longestPath := dir + "/plugin4294967295" // The socket's name ends in a random uint32.
	return len(longestPath) <= fspath.MaxSocket && !strings.ContainsAny(dir, "|\n")
}
