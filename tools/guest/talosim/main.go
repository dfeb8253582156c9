// Command talosim turns the test guest into one simulated Talos machine. It takes its configuration
// from the seed's user data, and forms a cluster with other such guests over the mesh.
package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/signal"
	"runtime"
	"syscall"
	"uuid"

	"freehold.dev/freehold/internal/talosim"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "talosim:", err)
		os.Exit(1)
	}
}

func run() error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	spec, err := machineSpec()
	if err != nil {
		return err
	}
	sim, err := talosim.New(talosim.Options{
		Dir: "/var/lib/talosim", Networked: true, Logger: slog.New(slog.NewTextHandler(os.Stderr, nil)),
		// Connections to the public address arrive at the guest's private one.
		Listen: func(network, address string) (net.Listener, error) {
			_, port, _ := net.SplitHostPort(address)
			return new(net.ListenConfig).Listen(ctx, network, ":"+port)
		},
	})
	if err != nil {
		return fmt.Errorf("start the simulator: %w", err)
	}
	defer sim.Close()
	if m := sim.Machine(spec.Address); m != nil {
		m.PowerOn()
	} else if _, err := sim.Add(spec); err != nil {
		return fmt.Errorf("add machine %s: %w", spec.Address, err)
	}
	return serveProxyHealth(ctx)
}

// serveProxyHealth answers the health checks that load balancers send to kube-proxy, until ctx is done.
func serveProxyHealth(ctx context.Context) error {
	server := &http.Server{Addr: ":10256", Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})}
	context.AfterFunc(ctx, func() { _ = server.Close() })
	if err := server.ListenAndServe(); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve the health of kube-proxy: %w", err)
	}
	return nil
}

func machineSpec() (talosim.MachineSpec, error) {
	spec := talosim.MachineSpec{UUID: uuid.New().String(), Cores: runtime.NumCPU(), Disks: []talosim.DiskSpec{{Name: "vda", GiB: 64}}}
	userData, err := os.ReadFile("/run/user-data")
	if err != nil {
		return spec, fmt.Errorf("read the user data: %w", err)
	}
	spec.UserData = string(userData)
	if spec.Hostname, err = os.Hostname(); err != nil {
		return spec, fmt.Errorf("read the hostname: %w", err)
	}
	addrs, err := net.InterfaceAddrs()
	if err != nil {
		return spec, fmt.Errorf("list the addresses: %w", err)
	}
	for _, a := range addrs {
		// The mesh address is the only one without a subnet.
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Addr().Is4() && p.IsSingleIP() {
			spec.Address = p.Addr()
			return spec, nil
		}
	}
	return spec, errors.New("the guest has no mesh address")
}
