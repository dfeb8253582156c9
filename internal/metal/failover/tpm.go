package failover

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"

	"golang.org/x/time/rate"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/tpmproxy"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

// These limit the work that one guest can cause. Each change to its TPM takes two requests.
const (
	requestsPerSecond = 1
	requestBurst      = 100
)

// tpmServers answer the proxies of TPMs, which ask for a save before they confirm a change to the guest. See package
// tpmproxy for the protocol.
type tpmServers struct {
	mu sync.Mutex
	// stop has a function for each server, by VM ID.
	stop    map[string]context.CancelFunc
	closed  bool
	running sync.WaitGroup
}

// close stops all servers, and waits for them. Their sockets remain, so that the proxies wait for the next daemon.
func (s *tpmServers) close() {
	s.mu.Lock()
	s.closed = true
	for _, stop := range s.stop {
		stop()
	}
	s.mu.Unlock()
	s.running.Wait()
}

// hasSharedTPM reports whether r has a TPM and a shared boot disk.
func hasSharedTPM(r *vm.Record) bool {
	hardware := r.Status.Checkpoint.Hardware
	return r.Spec.StoragePool != "" && hardware != nil && hardware.Devices.TPM
}

// arrivalOf returns the ID of the migration that is bringing r to this host, or "".
func arrivalOf(r *vm.Record) string {
	if lock := r.Spec.Lock; lock != nil && lock.Role == metalv1.RoleDestination {
		return lock.ID
	}
	return ""
}

// needsTPMServer reports whether another host may boot r without getting its TPM from this one.
func needsTPMServer(r *vm.Record) bool {
	if r == nil || r.Deleting() || !hasSharedTPM(r) {
		return false
	}
	return r.Spec.Network.Failover || arrivalOf(r) != ""
}

// ensureTPMServer starts or stops the server of a VM. r is nil if the VM is gone. The caller holds m.saving.
func (m *Manager) ensureTPMServer(ctx context.Context, id string, r *vm.Record) error {
	s := &m.tpm
	s.mu.Lock()
	defer s.mu.Unlock()
	needed := needsTPMServer(r)
	if stop, running := s.stop[id]; running {
		// The socket is missing if the VM has left this host and returned.
		if needed && m.Files.HasTPMSocket(id) {
			return nil
		}
		stop()
		delete(s.stop, id)
	}
	if !needed {
		return m.Files.RemoveTPMSocket(id)
	}
	if s.closed {
		return context.Canceled
	}
	listener, err := m.Files.ListenTPM(ctx, r)
	if err != nil {
		return fmt.Errorf("listen for changes to the TPM: %w", err)
	}
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	if s.stop == nil {
		s.stop = map[string]context.CancelFunc{}
	}
	s.stop[id] = stop
	context.AfterFunc(serving, func() { _ = listener.Close() })
	s.running.Go(func() { m.serveTPM(serving, id, listener) })
	return nil
}

func (m *Manager) serveTPM(ctx context.Context, id string, listener net.Listener) {
	limiter := rate.NewLimiter(requestsPerSecond, requestBurst)
	for limiter.Wait(ctx) == nil {
		conn, err := listener.Accept()
		if err == nil {
			err = m.answerTPM(ctx, id, conn)
		}
		if err != nil && ctx.Err() == nil {
			m.Logger.WarnContext(ctx, "failed to save a change to a TPM; the guest is waiting", "vm", id, "error", err)
		}
	}
}

// answerTPM serves one request, and closes conn.
func (m *Manager) answerTPM(ctx context.Context, id string, conn net.Conn) error {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	request := make([]byte, 1)
	if _, err := conn.Read(request); err != nil {
		return fmt.Errorf("read the request: %w", err)
	}
	serve := m.checkPool
	if request[0] == tpmproxy.Save {
		serve = m.saveTPM
	}
	if err := serve(ctx, id); err != nil {
		return err
	}
	if _, err := conn.Write(request); err != nil {
		return fmt.Errorf("send the response: %w", err)
	}
	return nil
}

// checkPool returns an error if the record of a VM cannot be reached now.
func (m *Manager) checkPool(ctx context.Context, id string) error {
	defer m.lock(id)()
	r, err := vm.Load(ctx, m.Store, id)
	if err != nil {
		return fmt.Errorf("load the VM: %w", err)
	}
	_, err = m.Pool.LoadRecord(ctx, r.Spec.StoragePool, id)
	if err != nil && !errors.Is(err, vm.ErrConflict) { // a save replaces a missing record
		return fmt.Errorf("read the record: %w", err)
	}
	return nil
}

// saveTPM saves the current state of a VM whose guest is waiting for the response to a TPM command.
func (m *Manager) saveTPM(ctx context.Context, id string) error {
	defer m.lock(id)()
	m.saved.Delete(id) // the timestamps of the files may be too coarse to show the change
	r, saved, err := m.describe(ctx, id)
	switch {
	case err != nil:
		return fmt.Errorf("describe the VM: %w", err)
	case saved != nil:
		return m.write(ctx, r, saved)
	case r.Spec.Discarded:
		return errors.New("another host has taken the VM over")
	}
	// During a migration, neither host owns the record. Only the one that runs the guest gets here, and QEMU does not hand
	// the guest over while its TPM is busy.
	if saved, err = m.load(ctx, r.Spec.StoragePool, id); err != nil {
		return fmt.Errorf("read the record: %w", err)
	}
	state, err := m.Files.ReadAllState(r)
	if err != nil {
		return fmt.Errorf("read the state of the TPM: %w", err)
	}
	saved.State.Live = state.Live
	saved.Migration = arrivalOf(r)
	return m.put(ctx, r, saved)
}

// ReclaimState gives the source of a migration the changes that the guest has made to its TPM and its UEFI variables on the
// destination. Call it before the source boots the guest again, because its shared disks keep what it wrote there. It
// returns vm.ErrStorageUnavailable if it cannot tell whether there are any.
func (m *Manager) ReclaimState(ctx context.Context, id string) error {
	defer m.lock(id)() // this also delays a launch, which saves the record first
	r, err := vm.Load(ctx, m.Store, id)
	if err != nil {
		return fmt.Errorf("load the VM: %w", err)
	}
	if !r.Spec.Hold().Stops() || r.Spec.Discarded {
		return nil
	}
	changed, err := m.loadDestinationState(ctx, r)
	if err != nil {
		return err
	}
	if changed.TPM == nil && changed.FirmwareVars == nil {
		return nil
	}
	state, err := m.Files.ReadAllState(r)
	if err != nil {
		return fmt.Errorf("read the state: %w", err)
	}
	if changed.TPM != nil {
		state.Live.TPM = changed.TPM
	}
	if changed.FirmwareVars != nil {
		state.Live.FirmwareVars = changed.FirmwareVars
	}
	if err := m.Files.InstallAllState(r, state); err != nil {
		return fmt.Errorf("install the state: %w", err)
	}
	return nil
}

// loadDestinationState returns the parts of the state of r that the destination of its migration has saved.
func (m *Manager) loadDestinationState(ctx context.Context, r *vm.Record) (state storage.DeviceState, _ error) {
	if hasSharedTPM(r) {
		saved, err := m.load(ctx, r.Spec.StoragePool, r.Name)
		if err != nil && !errors.Is(err, vm.ErrConflict) { // without a valid record, the destination has confirmed no change
			return state, fmt.Errorf("read the record: %w", err)
		}
		if err == nil && saved.Migration == r.Spec.Lock.ID {
			state = saved.State.Live
		}
	}
	latest, err := m.loadVariables(ctx, r)
	if err != nil {
		return state, err
	}
	if latest != nil && latest.Migration == r.Spec.Lock.ID {
		state.FirmwareVars = latest.Variables
	}
	return state, nil
}
