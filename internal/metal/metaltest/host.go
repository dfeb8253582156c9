// Package metaltest provides an in-memory host for controller tests, with fault injection, a manual
// clock and invariant checks.
package metaltest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/controller"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

// ErrInjected is the error of a call that a Fault fails.
var ErrInjected = errors.New("injected fault")

// Crash is the panic value that simulates a daemon crash. Call [Host.Restart] after recovering it.
type Crash struct{ Call string }

// Fault describes the faults to inject into one call.
type Fault struct {
	// Before and After, if set, run around the call's effect to simulate concurrent activity.
	Before, After func()
	// FailBefore fails the call without an effect. FailAfter simulates a lost response.
	FailBefore, FailAfter bool
	// CrashBefore and CrashAfter panic with a Crash.
	CrashBefore, CrashAfter bool
}

// Host is a simulated host. Create one with New.
type Host struct {
	// MachineType is the machine type that PinHardware assigns. HardwareError, if set, makes PinHardware
	// fail.
	MachineType   string
	HardwareError error
	// ProbeErrors has the public addresses for which a probe fails.
	ProbeErrors map[netip.Addr]error
	// Volumes has the files of volumes by ID.
	Volumes map[string]*Volume
	// PoolDown makes the calls that need a shared storage pool fail.
	PoolDown bool
	// Inject, if set, returns the fault for a call such as "Hypervisor.Launch". It must not be
	// changed concurrently with calls.
	Inject func(call string) Fault
	// OnStop, if set, is called with the host locked when the controller stops a live guest.
	OnStop func(id string, m vm.Machine)
	// OnLaunch, if set, is called with the host locked for each new process.
	OnLaunch func(id string, m vm.Machine)

	mu            sync.Mutex
	now           time.Time
	total         metalv1.Capacity
	processes     map[string]*process
	late          map[string]vm.Machine
	ignoreButton  map[string]bool
	runtimeFiles  map[string]bool
	disks         map[string]*vm.Disk
	openDisks     map[place]string
	refs          map[string]*fetch
	imageErrors   map[string]error
	pinned        map[string][]string
	networks      map[int]network.Attachment
	seeds         map[string]vm.GuestData
	served        map[string]vm.GuestData
	ignoreUpdates map[string]bool
	received      map[string]vm.GuestData
	consoles      map[string]bool
	changed       func(string)
	wake          func(string)
	calls         int
	violations    []string
}

// New returns an empty host with ample capacity.
func New() *Host {
	return &Host{
		Volumes:   map[string]*Volume{},
		now:       time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC),
		total:     metalv1.Capacity{CPUMillicores: 1 << 20, MemoryMiB: 1 << 20, StorageMiB: 1 << 30, VirtualMachineCount: 1000},
		processes: map[string]*process{}, late: map[string]vm.Machine{}, ignoreButton: map[string]bool{}, runtimeFiles: map[string]bool{},
		disks: map[string]*vm.Disk{}, refs: map[string]*fetch{}, imageErrors: map[string]error{}, pinned: map[string][]string{},
		networks: map[int]network.Attachment{}, seeds: map[string]vm.GuestData{}, served: map[string]vm.GuestData{},
		ignoreUpdates: map[string]bool{}, received: map[string]vm.GuestData{}, consoles: map[string]bool{},
		openDisks: map[place]string{}, changed: func(string) {}, wake: func(string) {},
	}
}

// Ports returns the host's fake subsystems. wake is called when a VM's image download finishes.
func (h *Host) Ports(wake func(id string)) controller.Ports {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.wake = wake
	return controller.Ports{
		Hypervisor: hypervisor{h}, Storage: storage{h}, Images: images{h}, Network: networks{h}, Guest: guest{h},
		Console: console{h}, Host: capacity{h}, Volumes: volumes{h}, Shared: sharedStorage{h}, Failover: sharedStorage{h},
	}
}

// Restart discards the state that the daemon keeps in memory.
func (h *Host) Restart() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pinned = map[string][]string{}
	h.served = map[string]vm.GuestData{}
	h.consoles = map[string]bool{}
	h.changed = func(string) {}
	h.wake = func(string) {}
	for _, f := range h.refs {
		f.waiting = nil
	}
}

// Reboot discards all processes and networks. Call [Host.Restart] afterward.
func (h *Host) Reboot() {
	h.mu.Lock()
	defer h.mu.Unlock()
	clear(h.processes)
	clear(h.networks)
}

// Now returns the simulated time.
func (h *Host) Now() time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.now
}

// Advance moves the clock.
func (h *Host) Advance(d time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.now = h.now.Add(d)
}

// SetTotal sets the host's capacity.
func (h *Host) SetTotal(c metalv1.Capacity) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.total = c
}

// Calls returns the number of calls made to the ports.
func (h *Host) Calls() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.calls
}

// Violations returns the invariant violations seen so far.
func (h *Host) Violations() []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.violations
}

func (h *Host) violated(format string, args ...any) {
	h.violations = append(h.violations, fmt.Sprintf(format, args...))
}

// Resources lists the kinds of resources that a VM has on the host.
func (h *Host) Resources(id string, slot int) (kinds []string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	_, disk := h.disks[id]
	_, attached := h.networks[slot]
	_, seed := h.seeds[id]
	_, served := h.served[id]
	pinned := len(h.pinned[id]) > 0
	for name, exists := range map[string]bool{
		"process": h.processes[id] != nil, "runtime": h.runtimeFiles[id], "disk": disk, "network": attached, "seed": seed,
		"metadata": served, "image": pinned, "console": h.consoles[id],
	} {
		if exists {
			kinds = append(kinds, name)
		}
	}
	return kinds
}

// call runs effect under the host's lock, with fault injection.
func call[T any](h *Host, name string, effect func() (T, error)) (v T, err error) {
	fault := h.fault(name)
	err = fault.around(name, func() (err error) {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.calls++
		v, err = effect()
		return err
	})
	return v, err
}

func run(h *Host, name string, effect func() error) error {
	_, err := call(h, name, func() (struct{}, error) { return struct{}{}, effect() })
	return err
}

// runInfallible is like run for a call that cannot return an error.
func runInfallible(h *Host, name string, effect func()) {
	fault := h.fault(name)
	fault.FailBefore = false
	fault.FailAfter = false
	_ = fault.around(name, func() error {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.calls++
		effect()
		return nil
	})
}

func (h *Host) fault(name string) Fault {
	if h.Inject == nil {
		return Fault{}
	}
	return h.Inject(name)
}

// around runs effect with the fault applied.
func (f Fault) around(name string, effect func() error) error {
	if f.Before != nil {
		f.Before()
	}
	switch {
	case f.CrashBefore:
		panic(Crash{name})
	case f.FailBefore:
		return ErrInjected
	}
	err := effect()
	if f.After != nil {
		f.After()
	}
	switch {
	case f.CrashAfter:
		panic(Crash{name})
	case f.FailAfter:
		return ErrInjected
	}
	return err
}

type capacity struct{ host *Host }

func (c capacity) Total(context.Context) (metalv1.Capacity, error) {
	return call(c.host, "Host.Total", func() (metalv1.Capacity, error) { return c.host.total, nil })
}

// Store wraps s with fault injection.
func (h *Host) Store(s store.Store) store.Store { return faultyStore{s, h} }

type faultyStore struct {
	store.Store
	host *Host
}

// View and Update do not hold the host's lock, because their callbacks may inspect the host.
func (s faultyStore) View(ctx context.Context, f func(store.Reader) error) error {
	return s.host.fault("Store.View").around("Store.View", func() error { return s.Store.View(ctx, f) })
}

func (s faultyStore) Update(ctx context.Context, f func(store.Tx) error) error {
	return s.host.fault("Store.Update").around("Store.Update", func() error { return s.Store.Update(ctx, f) })
}

// fetch is a pending or finished image download.
type fetch struct {
	done    bool
	spec    metalv1.ImageSpec
	waiting []string
}
