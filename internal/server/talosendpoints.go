package server

import (
	"context"
	"log/slog"
	"net/netip"
	"reflect"

	cloudv1 "freehold.dev/freehold/api/cloud"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxReportedAddresses limits what one machine can make all hosts filter.
const maxReportedAddresses = 32

// talosAPI describes the Talos API of one machine.
type talosAPI struct {
	// address is not valid if the machine was registered by a DNS name.
	address netip.Addr
	port    uint16
	// reported has the addresses that the machine says it has.
	reported []netip.Addr
	// exposed means that the API accepts any client, or will before the server can notice. secured means that it
	// has just required a certificate.
	exposed, secured bool
}

func talosAPIOf(m *cloud.Machine, mesh netip.Prefix) talosAPI {
	management, _ := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress) // validated when it was stored
	api := talosAPI{port: management.Port}
	api.address, _ = netip.ParseAddr(management.Host)
	for _, text := range m.Status.Network.Addresses {
		// A machine can report any address. Hosts are told a VM's true mesh address by Atlas.
		if a, err := netip.ParseAddr(text); err == nil && !mesh.Contains(a) && len(api.reported) < maxReportedAddresses {
			api.reported = append(api.reported, a)
		}
	}
	spareIsOff := !cloud.Assigned(m) && !m.Status.Connected
	awaitsReset := m.Deleting() || m.Status.Stage == cloudv1.StageRemoving
	api.exposed = m.Status.Maintenance || spareIsOff || awaitsReset
	api.secured = m.Status.Connected && !api.exposed
	return api
}

// exposedEndpoints returns the Talos APIs that guests must not reach. The others are protected by client
// certificates, and stay open because the members of a cluster use them.
func exposedEndpoints(machines map[string]talosAPI) (all []metalv1.ManagementEndpoints) {
	// The address in an outdated record may belong to a working machine by now.
	secured := map[netip.AddrPort]bool{}
	for _, api := range machines {
		if api.secured {
			secured[netip.AddrPortFrom(api.address, api.port)] = true
		}
	}
	for _, api := range machines {
		if !api.exposed {
			continue
		}
		for _, a := range append([]netip.Addr{api.address}, api.reported...) {
			if a.IsValid() && !secured[netip.AddrPortFrom(a, api.port)] {
				all = append(all, metalv1.ManagementEndpoints{Addresses: []netip.Addr{a}, TCP: []uint16{api.port}})
			}
		}
	}
	return all
}

// followTalosEndpoints is the hosts.EndpointSource of the Talos API.
func followTalosEndpoints(ctx context.Context, s store.Store, log *slog.Logger, mesh netip.Prefix, publish func([]metalv1.ManagementEndpoints)) error {
	machines := map[string]talosAPI{}
	return reconcile.Follow(ctx, s, store.Query{Kind: cloud.Machines.Kind.Name}, log, func(b store.Batch) {
		changed := b.Initial
		if b.Initial {
			clear(machines)
		}
		for _, e := range b.Events {
			m, err := cloud.Machines.Decode(e.Object)
			if err != nil {
				log.Error("cannot update the Talos endpoints that are closed to guests", "error", err)
				continue
			}
			before := machines[m.Name]
			machines[m.Name] = talosAPIOf(m, mesh)
			if e.Type == store.Deleted {
				delete(machines, m.Name)
			}
			changed = changed || !reflect.DeepEqual(before, machines[m.Name])
		}
		if changed {
			publish(exposedEndpoints(machines))
		}
	})
}
