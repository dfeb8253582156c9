// Command freehold-csi is the node plugin of Freehold's CSI driver. It runs in a pod on each VM of a tenant.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/csinode"
)

// version is set by the linker.
var version = "unknown"

const (
	socket = "/var/lib/kubelet/plugins_registry/" + cloudv1.CSIDriver + ".sock"
	// registeredFile is in the container's own file system, so a restart removes it.
	registeredFile = "/registered"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "freehold-csi:", err)
		os.Exit(1)
	}
}

func run() error {
	node := flag.String("node", "", "the name of this Node")
	check := flag.Bool("check", false, "only check that the kubelet has registered the running plugin")
	flag.Parse()
	if *check {
		if _, err := os.Stat(registeredFile); err != nil {
			return fmt.Errorf("the kubelet has not registered the plugin: %w", err)
		}
		return nil
	}
	if *node == "" {
		return errors.New("-node is required")
	}
	// The image has only this binary. The pod mounts the machine's /usr, whose tools expect these links.
	for link, target := range map[string]string{"/lib": "usr/lib", "/lib64": "usr/lib64", "/etc/mtab": "/proc/self/mounts"} {
		if err := os.Symlink(target, link); err != nil && !errors.Is(err, os.ErrExist) {
			return fmt.Errorf("prepare the file system tools: %w", err)
		}
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	plugin := csinode.New(csinode.Config{Node: *node, Version: version, Sysfs: "/sys", Logger: slog.New(slog.NewTextHandler(os.Stderr, nil))})
	return plugin.Serve(ctx, socket, func() error { return os.WriteFile(registeredFile, nil, 0o600) })
}
