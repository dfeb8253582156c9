// Command metald-launch sets up a VM's sandbox and then executes QEMU. It is equivalent to "metald
// vm-exec", but starts about ten times faster because the binary is small.
package main

import (
	"os"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
)

func main() { os.Exit(launcher.Main(os.Args[1:], os.Stderr)) }
