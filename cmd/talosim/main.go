// Command talosim runs simulated Talos machines. Each has its own loopback address, with the Talos
// API on port 50000 and, on control planes, the Kubernetes API on port 6443.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/talosim"
)

func main() {
	fspath.InitProcess(fspath.PrivateUmask)
	if err := run(os.Args[1:]); err != nil && !errors.Is(err, flag.ErrHelp) {
		fmt.Fprintln(os.Stderr, "talosim:", err)
		os.Exit(1)
	}
}

type options struct {
	machines  int
	addresses string
	dir       string
	timing    string
	control   string
	verbose   bool
}

func run(args []string) error {
	var o options
	flags := flag.NewFlagSet("talosim", flag.ContinueOnError)
	flags.IntVar(&o.machines, "machines", 3, "minimum number of machines, including those restored from --dir")
	flags.StringVar(&o.addresses, "addresses", "", "comma-separated machine addresses in 127.0.0.0/8 (default: random free addresses)")
	flags.StringVar(&o.dir, "dir", "", "directory for persistent machine state (default: in memory)")
	flags.StringVar(&o.timing, "timing", "demo", `simulation speed: "demo" or "fast"`)
	flags.StringVar(&o.control, "control", "127.0.0.1:0", "loopback address of the HTTP control API")
	flags.BoolVar(&o.verbose, "verbose", false, "log power events to standard error")
	if err := flags.Parse(args); err != nil {
		return err
	}
	if flags.NArg() > 0 {
		return fmt.Errorf("unexpected argument %q", flags.Arg(0))
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	return serve(ctx, o)
}

// serve runs the machines until ctx is canceled. It prints one JSON line once they are created.
func serve(ctx context.Context, o options) error {
	timing, err := talosim.ParseTiming(o.timing)
	if err != nil {
		return err
	}
	if o.dir != "" {
		if o.dir, err = fspath.Real(o.dir); err != nil {
			return fmt.Errorf("--dir: %w", err)
		}
	}
	level := slog.LevelWarn
	if o.verbose {
		level = slog.LevelDebug
	}
	sim, err := talosim.New(talosim.Options{
		Dir: o.dir, Timing: timing,
		Logger: slog.New(slog.NewJSONHandler(os.Stderr, &slog.HandlerOptions{Level: level})),
	})
	if err != nil {
		return err
	}
	defer sim.Close()
	if err := addMachines(sim, o); err != nil {
		return err
	}
	listener, err := listenLoopback(ctx, o.control)
	if err != nil {
		return err
	}
	server := &http.Server{Handler: sim.Control(), ReadTimeout: 10 * time.Second, IdleTimeout: time.Minute}
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(listener) }()
	defer server.Close()
	if err := json.NewEncoder(os.Stdout).Encode(readyLine(sim, listener.Addr())); err != nil {
		return fmt.Errorf("print the machine list: %w", err)
	}
	select {
	case <-ctx.Done():
		return nil
	case err := <-failed:
		return fmt.Errorf("control API: %w", err)
	}
}

// addMachines adds the requested machines that do not exist yet.
func addMachines(sim *talosim.Sim, o options) error {
	var addrs []netip.Addr
	if o.addresses != "" {
		for s := range strings.SplitSeq(o.addresses, ",") {
			a, err := netip.ParseAddr(strings.TrimSpace(s))
			if err != nil {
				return fmt.Errorf("--addresses: %w", err)
			}
			addrs = append(addrs, a)
		}
	} else if missing := o.machines - len(sim.Machines()); missing > 0 {
		var err error
		if addrs, err = talosim.FreeAddresses(missing); err != nil {
			return err
		}
	}
	for _, a := range addrs {
		if _, err := sim.Add(talosim.MachineSpec{Address: a}); err != nil && !errors.Is(err, talosim.ErrExists) {
			return err
		}
	}
	return nil
}

func listenLoopback(ctx context.Context, address string) (net.Listener, error) {
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	if err != nil {
		return nil, fmt.Errorf("--control: %w", err)
	}
	if ip := l.Addr().(*net.TCPAddr).IP; !ip.IsLoopback() {
		l.Close()
		return nil, fmt.Errorf("--control: %s is not a loopback address; the control API is unauthenticated", ip)
	}
	return l, nil
}

type machineLine struct {
	Address netip.Addr `json:"address"`
	UUID    string     `json:"uuid"`
}

type ready struct {
	Control  string        `json:"control"`
	Machines []machineLine `json:"machines"`
}

func readyLine(sim *talosim.Sim, control net.Addr) ready {
	line := ready{Control: "http://" + control.String(), Machines: []machineLine{}}
	for _, m := range sim.Machines() {
		line.Machines = append(line.Machines, machineLine{Address: m.Address(), UUID: m.State().UUID})
	}
	return line
}
