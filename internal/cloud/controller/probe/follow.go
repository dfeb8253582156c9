package probe

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// searchInterval is the minimum time between searches for a machine that is not at its address.
const searchInterval = 5 * time.Second

// checkHardware returns a [*machineapi.WrongMachineError] unless the observed hardware may be
// recorded as that of m.
func (p *Prober) checkHardware(ctx context.Context, m *cloud.Machine, observed cloudv1.Identity) error {
	want := m.Status.Hardware.Identity()
	wrong := &machineapi.WrongMachineError{Want: want, Got: observed}
	// A provider may recreate its instance. An unassigned machine keeps its hardware too, because
	// registering it allowed Talos to be installed on that hardware and no other.
	replaceable := cluster.Provisioned(m) || m.Annotations[cloudv1.AnnotationAcceptHardware] == "true"
	first := want.IsZero() && !observed.IsZero()
	switch {
	case first:
	case want.Matches(observed):
		return nil
	case observed.IsZero() || !replaceable:
		return wrong
	}
	// owns reports whether the observed hardware belongs to another machine object.
	owns := func(other *cloud.Machine) bool {
		if !cloud.HasHardware(other, observed) {
			return false
		}
		if !first {
			return true
		}
		// A new object may be a second address of a known machine. It is rejected only if both are
		// assigned, or if the assigned one is unreachable and so has probably moved to this address.
		return cloud.Assigned(other) && (cloud.Assigned(m) || cluster.Disconnected(other))
	}
	return p.Store.View(ctx, func(r store.Reader) error {
		all, _, err := cloud.Machines.List(r, store.Query{})
		if slices.ContainsFunc(all, owns) {
			return wrong
		}
		return err
	})
}

// follow looks for a machine that failed its probe with cause, and updates its address if it is
// found. It tries the static addresses in the machine's configuration, and the addresses at which
// other probes met an unexpected machine.
func (p *Prober) follow(ctx context.Context, m *cloud.Machine, s *session, cause error) error {
	_, wrong := errors.AsType[*machineapi.WrongMachineError](cause)
	if wrong || errors.Is(cause, machineapi.ErrUnauthorized) || errors.Is(cause, errForeign) {
		p.occupied.Store(m.Name, m.Spec.ManagementAddress)
	} else {
		p.occupied.Delete(m.Name)
	}
	lost := cause != nil && cluster.Disconnected(m)
	identifiable := !m.Status.Hardware.Identity().IsZero() && !cluster.Provisioned(m)
	if !lost || !identifiable || time.Since(s.searched) < searchInterval {
		return nil
	}
	defer func() { s.searched = time.Now() }()
	for _, address := range p.candidates(ctx, m) {
		if address != m.Spec.ManagementAddress && !p.isVIP(ctx, address) && p.isAt(ctx, m, address) {
			return p.Store.Update(ctx, func(tx store.Tx) error {
				current, err := cloud.Machines.Get(tx, m.Name)
				if err != nil || keyOf(current) != s.key {
					return err
				}
				if taken, err := heldByTwin(tx, m, address); taken || err != nil {
					return err
				}
				p.Logger.Info("machine found at another address", "machine", m.Name, "from", m.Spec.ManagementAddress, "to", address)
				return cloud.MoveMachine(tx, current, address)
			})
		}
	}
	return nil
}

// heldByTwin reports whether address belongs to an assigned machine with the hardware identifiers of m.
// The two would take that address from each other endlessly.
func heldByTwin(r store.Reader, m *cloud.Machine, address string) (bool, error) {
	all, _, err := cloud.Machines.List(r, store.Query{})
	if err != nil {
		return false, fmt.Errorf("list the machines: %w", err)
	}
	holder := cluster.Find(all, func(other *cloud.Machine) bool { return cloud.SameAddress(other.Spec.ManagementAddress, address) })
	return holder != nil && cloud.Assigned(holder) && cloud.HasHardware(holder, m.Status.Hardware.Identity()), nil
}

func (p *Prober) candidates(ctx context.Context, m *cloud.Machine) (addresses []string) {
	for _, address := range p.occupied.Range {
		addresses = append(addresses, address.(string))
	}
	// A reset returns a machine from its static address to its DHCP lease.
	addresses = append(addresses, m.Spec.FormerAddresses...)
	current, err := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress)
	if err != nil || !cloud.Assigned(m) {
		return addresses
	}
	ctx, cancel := context.WithTimeout(ctx, p.Timing.MachineProbeTimeout)
	defer cancel()
	desired, _ := p.desired(ctx, m) // On failure, the next search tries again.
	if host := cloud.StaticHost(cloud.SettingsOf(m).Entry); host != "" {
		addresses = slices.Insert(addresses, 0, net.JoinHostPort(host, strconv.Itoa(int(current.Port))))
	}
	for _, a := range desired.WithInstall(m).StaticAddresses {
		addresses = append(addresses, net.JoinHostPort(a.String(), strconv.Itoa(int(current.Port))))
	}
	return addresses
}

// isVIP reports whether address is a tenant's VIP, or true if the lookup fails. A VIP must not become
// a management address: a machine responds there only while it holds the VIP and etcd is healthy.
func (p *Prober) isVIP(ctx context.Context, address string) bool {
	var owner string
	err := p.Store.View(ctx, func(r store.Reader) (err error) {
		owner, err = cloud.VIPOwner(r, address)
		return err
	})
	return err != nil || owner != ""
}

// isAt reports whether the hardware of m responds at address.
func (p *Prober) isAt(ctx context.Context, m *cloud.Machine, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, p.Timing.MachineProbeTimeout)
	defer cancel()
	client, err := p.connect(ctx, m, address)
	if err != nil {
		return false
	}
	defer client.Close()
	return client.Verify(ctx, m.Status.Hardware.Identity()) == nil
}
