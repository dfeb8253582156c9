package guest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// A guest is asked for its addresses after a tenth of its uptime, within these limits.
	minAddressPoll, maxAddressPoll = 2 * time.Second, 30 * time.Second
	// addressLifetime is how long addresses are kept while the agent does not answer.
	addressLifetime = 2 * time.Minute
	maxAddresses    = 16
)

// InterfaceObserver asks guest agents for the addresses of bridged interfaces. It keeps them in memory, so
// that a guest cannot cause writes to the store.
type InterfaceObserver struct {
	Guests *Guests
	// Load returns a VM, or vm.ErrNotFound.
	Load func(ctx context.Context, id string) (*vm.Record, error)
	// AgentConnected is that of [vm.Hypervisor].
	AgentConnected func(ctx context.Context, id string) (bool, error)

	reports sync.Map // of interfaceReport, by VM ID
}

// interfaceReport is an answer from the guest whose process started at startedAt.
type interfaceReport struct {
	startedAt, receivedAt time.Time
	interfaces            []metalv1.GuestInterface
}

// Controller returns the controller that asks the guests.
func (o *InterfaceObserver) Controller() reconcile.Controller {
	return reconcile.Controller{
		Name: "guest-interfaces", Sources: []reconcile.Source{{Query: store.Query{Kind: vm.Records.Kind.Name}}},
		Reconciler: reconcile.Func(o.observe), Workers: 8, Timeout: 3 * time.Second,
	}
}

// Interfaces returns what the guest in r's current process last reported.
func (o *InterfaceObserver) Interfaces(r *vm.Record) []metalv1.GuestInterface {
	value, _ := o.reports.Load(r.Name)
	report, _ := value.(interfaceReport)
	sameProcess := r.Status.StartedAt != nil && r.Status.StartedAt.Equal(report.startedAt)
	expired := r.Status.State != metalv1.StatePaused && time.Since(report.receivedAt) > addressLifetime
	if !sameProcess || expired {
		return nil
	}
	return report.interfaces
}

func (o *InterfaceObserver) observe(ctx context.Context, id string) (reconcile.Result, error) {
	r, err := o.Load(ctx, id)
	if errors.Is(err, vm.ErrNotFound) {
		o.reports.Delete(id)
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, fmt.Errorf("load VM: %w", err)
	}
	nics := vm.DevicesOf(r).BridgedNICs
	canAnswer := r.Status.State == metalv1.StateRunning && r.Status.StartedAt != nil && !r.Status.Checkpoint.Frozen
	if len(nics) == 0 || !canAnswer {
		return reconcile.Result{}, nil
	}
	startedAt := *r.Status.StartedAt
	if interfaces, ok := o.ask(ctx, r, nics); ok {
		o.reports.Store(id, interfaceReport{startedAt: startedAt, receivedAt: time.Now(), interfaces: interfaces})
	}
	return reconcile.Result{After: min(max(time.Since(startedAt)/10, minAddressPoll), maxAddressPoll)}, nil
}

// ask returns the addresses of nics, or false if the guest has no agent or does not answer.
func (o *InterfaceObserver) ask(ctx context.Context, r *vm.Record, nics []metalv1.BridgedNIC) ([]metalv1.GuestInterface, bool) {
	if connected, err := o.AgentConnected(ctx, r.Name); err != nil || !connected {
		return nil, false
	}
	var reported []reportedInterface
	err := o.Guests.withAgent(ctx, vm.GuestDataOf(r, o.Guests.cfg.UIDBase), func(_ *machine, a *agent) error {
		return a.call("guest-network-get-interfaces", arguments{}, &reported)
	})
	var interfaces []metalv1.GuestInterface
	for _, nic := range nics {
		interfaces = append(interfaces, metalv1.GuestInterface{MAC: nic.MAC, Addresses: addressesOf(nic.MAC, reported)})
	}
	return interfaces, err == nil
}

type reportedInterface struct {
	MAC       string `json:"hardware-address"`
	Addresses []struct {
		IP string `json:"ip-address"`
	} `json:"ip-addresses"`
}

// addressesOf returns the routable addresses of mac, sorted. Several interfaces can have it, such as a
// bridge in the guest and its port.
func addressesOf(mac string, reported []reportedInterface) []netip.Addr {
	var all []netip.Addr
	for _, i := range reported {
		if !strings.EqualFold(i.MAC, mac) {
			continue
		}
		for _, entry := range i.Addresses {
			if a, err := netip.ParseAddr(entry.IP); err == nil && a.IsGlobalUnicast() {
				all = append(all, a.WithZone("").Unmap()) // a zone is arbitrary text
			}
		}
	}
	slices.SortFunc(all, netip.Addr.Compare)
	all = slices.Compact(all)
	return append([]netip.Addr{}, all[:min(len(all), maxAddresses)]...)
}
