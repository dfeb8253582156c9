package failover

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"freehold.dev/freehold/internal/metal/vm"
)

// acceptRetry is the pause after a failure to accept a connection, such as for lack of descriptors.
const acceptRetry = time.Second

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

func needsTPMServer(r *vm.Record) bool {
	if r == nil || r.Deleting() {
		return false
	}
	hardware := r.Status.Checkpoint.Hardware
	canFailOver := r.Spec.StoragePool != "" && r.Spec.Network.Failover
	return canFailOver && hardware != nil && hardware.Devices.TPM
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
	for ctx.Err() == nil {
		conn, err := listener.Accept()
		if err != nil {
			select {
			case <-ctx.Done():
			case <-time.After(acceptRetry):
			}
			continue
		}
		// keepSaved reports a lasting failure, and the proxy tries again.
		if err := m.saveTPM(ctx, id); err == nil {
			_, _ = conn.Write([]byte{0})
		}
		_ = conn.Close()
	}
}

// saveTPM saves the present state of a VM whose guest is waiting for that.
func (m *Manager) saveTPM(ctx context.Context, id string) error {
	defer m.lock(id)()
	r, saved, err := m.describe(ctx, id)
	switch {
	case err != nil:
		return err
	case saved != nil:
		return m.write(ctx, r, saved, true)
	case r.Spec.Discarded:
		return errors.New("another host has taken the virtual machine over")
	}
	// During a migration, neither host owns the record. Only the one that runs the guest gets here, and QEMU does not hand
	// the guest over while the TPM is busy, so the two cannot overwrite each other's state.
	if saved, err = m.load(ctx, r.Spec.StoragePool, id); err != nil {
		return err
	}
	state, err := m.Files.ReadAllState(r)
	if err != nil {
		return err
	}
	saved.State.Live = state.Live
	return m.put(ctx, r, saved)
}
