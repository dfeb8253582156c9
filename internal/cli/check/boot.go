package check

import (
	"context"
	"errors"
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
)

const guestMemoryMiB = 768

func onHost(name string) atlasv1.Placement {
	return atlasv1.Placement{HostSelector: atlasv1.LabelHost + "=" + name}
}

// hostWithRoom returns a host if it [admits] need.
func (r *run) hostWithRoom(ctx context.Context, name string, need atlasv1.Allocation) (*atlasv1.Host, error) {
	h, err := client.Hosts(r.client).Get(ctx, name)
	if err != nil {
		return nil, fmt.Errorf("get host %s: %w", name, err)
	}
	return h, admits(h, need)
}

func (r *run) vmOf(ctx context.Context, g *guest) (*atlasv1.VirtualMachine, error) {
	vm, err := client.VirtualMachines(r.client).Get(ctx, g.vm)
	if err != nil {
		return nil, fmt.Errorf("get VM %s: %w", g.vm, err)
	}
	return vm, nil
}

// boot creates the VM of g, and waits for its guest.
func (s *step) boot(ctx context.Context, g *guest) (string, error) {
	spec := atlasv1.VirtualMachineSpec{
		Image: s.Image, MemoryMiB: guestMemoryMiB, Placement: onHost(g.host), NoSavedSSHKeys: true,
		// If the hostname were the VM's name, the guest could resolve that without asking.
		Hostname: "check",
		// A network of its own keeps the run apart from all other VMs.
		Network: atlasv1.RoutedNetwork{Name: "check-" + s.id, AddressPool: atlasv1.NoAddressPool},
	}
	h, err := s.hostWithRoom(ctx, g.host, atlasv1.Allocation{Resources: spec.Resources, VirtualMachines: 1})
	if err != nil {
		return "", err
	}
	if err := s.create(ctx, kindVM, g.vm, spec, "VM "+g.vm+" to start"); err != nil {
		s.discard(ctx, kindVM, g.vm)
		return "", err
	}
	vm, err := s.vmOf(ctx, g)
	if err != nil {
		return "", err
	}
	g.meshAddress = vm.Status.MeshIPv4.String()
	if err := s.awaitBoot(ctx, g, "the guest to boot"); err != nil {
		return "", err
	}
	versions := h.Status.Versions
	return fmt.Sprintf("%s on metald %s, QEMU %s, Linux %s", s.Image, versions["metald"], versions["qemu"], versions["kernel"]), nil
}

// awaitBoot starts the echo server of g once it has booted. An error quotes the end of the serial log,
// which the cleanup is about to delete.
func (s *step) awaitBoot(ctx context.Context, g *guest, what string) error {
	_, err := s.ask(ctx, g, what, "serve", echoPort)
	if err == nil {
		g.usable = true
		return nil
	}
	const lines = 3
	if log, logErr := s.client.VMLog(ctx, g.vm, "", lines); logErr == nil {
		return fmt.Errorf("%w; the serial log ends with %.400q", err, log.Data)
	}
	return err
}

func (s *step) checkKVM(ctx context.Context, p pair) (string, error) {
	o, err := s.ask(ctx, p.guest, "the guest to identify its hypervisor", "hypervisor")
	switch {
	case err != nil:
		return "", err
	case o.Hypervisor == "kvm":
		return "the guest runs under KVM", nil
	case o.Hypervisor == "qemu":
		return "", errors.New("the guest is emulated; enable virtualization in the host's firmware, load kvm_intel or kvm_amd, and run 'metald check' there")
	}
	return "", fmt.Errorf("the guest detects the hypervisor %q instead of KVM", o.Hypervisor)
}
