package demo

import (
	"context"
	"fmt"
	"path/filepath"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

const demoVM = "web"

func (d *demo) regionStory() story {
	return story{
		summary: "Ran a VM and a tenant on two hosts, and drained one while the cluster stayed up.",
		sandbox: "freehold dev --hosts 2", command: "freehold create vm web --image sandbox --memory 128Mi --wait",
		steps: []step{
			{"hosts joined", d.awaitServer},
			{"VM running", d.createVM},
			{"tenant active", d.create},
			{"kubeconfig used", d.useKubeconfig},
			{"host drained", d.drain},
			{"tenant deleted", d.delete},
			{"VM deleted", func(ctx context.Context) error { return d.freehold(ctx, "delete", "vm", demoVM) }},
		},
	}
}

func (d *demo) createVM(ctx context.Context) error {
	d.title("Create a VM")
	if err := d.freehold(ctx, "create", "vm", demoVM, "--image", "sandbox", "--memory", "128Mi", "--disk", "1Gi", "--wait"); err != nil {
		return err
	}
	return d.freehold(ctx, "get", "hosts")
}

// drain drains the host of the demo's VM, and fails unless the cluster responds throughout.
func (d *demo) drain(ctx context.Context) error {
	vm, err := client.VirtualMachines(d.c).Get(ctx, demoVM)
	if err != nil {
		return err
	}
	k, err := newKube(filepath.Join(d.dir, "kubeconfig"))
	if err != nil {
		return err
	}
	d.title("Drain host %s while listing the cluster's nodes", vm.Status.Host)
	if err := d.freehold(ctx, "get", "vms"); err != nil {
		return err
	}
	draining, stop := context.WithCancel(ctx)
	defer stop()
	var (
		requests int
		slowest  time.Duration
	)
	probed := make(chan error, 1)
	go func() {
		var err error
		for err == nil {
			if cmdutil.Sleep(draining, 250*time.Millisecond) != nil {
				break // the drain has ended
			}
			requests++
			start := d.Now()
			_, _, err = k.nodes(ctx)
			slowest = max(slowest, d.Now().Sub(start))
		}
		probed <- err
	}()
	if err := d.freehold(ctx, "drain", "host", vm.Status.Host, "--wait", "--timeout", "10m"); err != nil {
		return err
	}
	stop()
	if err := <-probed; err != nil {
		return fmt.Errorf("during the drain: %w", err)
	}
	d.Printf("The cluster served all %d requests; the slowest took %s.\n", requests, slowest.Round(time.Millisecond))
	if err := d.freehold(ctx, "get", "migrations"); err != nil {
		return err
	}
	return d.freehold(ctx, "get", "vms")
}
