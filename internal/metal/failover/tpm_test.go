package failover_test

import (
	"context"
	"errors"
	"net"
	"os"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/tpmproxy"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// socket is a listener for in-memory connections.
type socket struct {
	net.Listener
	conns  chan net.Conn
	closed chan struct{}
}

func (s *socket) Accept() (net.Conn, error) {
	select {
	case conn := <-s.conns:
		return conn, nil
	case <-s.closed:
		return nil, net.ErrClosed
	}
}

func (s *socket) Close() error {
	close(s.closed)
	return nil
}

func (h *host) ListenTPM(context.Context, *vm.Record) (net.Listener, error) {
	defer h.lock()()
	h.socket = &socket{conns: make(chan net.Conn), closed: make(chan struct{})}
	return h.socket, nil
}

func (h *host) HasTPMSocket(string) bool {
	defer h.lock()()
	return h.socket != nil
}

func (h *host) RemoveTPMSocket(string) error {
	defer h.lock()()
	h.socket = nil
	return nil
}

// writeTPM changes the state of the TPM, and requests a save as the proxy does. No time passes.
func (h *host) writeTPM(value string) error {
	unlock := h.lock()
	h.state.Live.TPM = []byte(value)
	listener := h.socket
	unlock()
	if listener == nil {
		return os.ErrNotExist
	}
	client, server := net.Pipe()
	listener.conns <- server
	_, writeErr := client.Write([]byte{tpmproxy.Save})
	_, readErr := client.Read(make([]byte, 1))
	return errors.Join(writeErr, readErr)
}

// savedState returns the state that a host would recover.
func (h *host) savedState() string {
	other := newHost(h.t, h.pool)
	r, err := other.Recover(h.t.Context(), "a", metalv1.Recovery{StoragePool: "ceph"})
	h.must(err)
	h.must(other.InstallState(h.t.Context(), r))
	return other.LiveStateVersion("a")
}

func (h *host) migrate(id string, role metalv1.MigrationRole, hold vm.Hold) {
	h.edit(func(r *vm.Record) {
		r.Spec.Lock = &vm.Lock{ID: id, Role: role, Hold: hold}
	})
}

func TestConfirmedTPMChangesAreSaved(t *testing.T) {
	for name, change := range map[string]func(*host){
		"at rest":            func(*host) {},
		"during a migration": func(h *host) { h.migrate("m", metalv1.RoleSource, vm.HoldNone) },
		"after the directory of the VM was replaced": func(h *host) {
			h.must(h.RemoveTPMSocket("a"))
			h.must(h.Save(h.t.Context(), "a"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				h := newHost(t, &pool{})
				h.runVM()
				change(h)
				h.must(h.writeTPM("key"))
				if got := h.savedState(); got != "key" {
					t.Errorf("another host recovers %q", got)
				}
			})
		})
	}
}

func TestUnsavedTPMChangesAreNotConfirmed(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, &pool{})
		h.runVM()
		h.after(func() { h.fault = ceph.ErrBlocked }, 0)
		if h.writeTPM("key") == nil {
			t.Error("a fenced host confirms a change")
		}
		h.after(func() { h.fault = nil }, 0)
		h.edit(func(r *vm.Record) { r.Spec.Discarded = true })
		if h.writeTPM("key") == nil {
			t.Error("a stale copy confirms a change")
		}
	})
}

func TestTPMWaitsOnlyWithFailover(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, &pool{})
		h.runVM()
		for _, failover := range []bool{false, true, false} {
			h.edit(func(r *vm.Record) { r.Spec.Network.Failover = failover })
			if h.HasTPMSocket("a") != failover {
				t.Errorf("failover is %t, but the presence of the socket differs", failover)
			}
		}
	})
}

func TestSourceReclaimsTheTPMOfAnAbortedMigration(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		shared := &pool{}
		source, destination := newHost(t, shared), newHost(t, shared)
		source.runVM()
		destination.runVM()
		destination.edit(func(r *vm.Record) { r.Spec.Network.Failover = false })
		source.migrate("m", metalv1.RoleSource, vm.HoldKilled)
		destination.migrate("m", metalv1.RoleDestination, vm.HoldNone)
		reclaim := func(want, when string) {
			t.Helper()
			source.after(func() { source.state.Live.TPM = []byte("source") }, 0)
			source.must(source.ReclaimState(t.Context(), "a"))
			if got := source.LiveStateVersion("a"); got != want {
				t.Errorf("%s, the TPM has %q, want %q", when, got, want)
			}
		}
		reclaim("source", "before a change on the destination")
		destination.must(destination.writeTPM("destination"))
		reclaim("destination", "after it")
		source.migrate("later", metalv1.RoleSource, vm.HoldKilled)
		reclaim("source", "in another migration")
		source.after(func() { source.fault = vm.ErrStorageUnavailable }, 0)
		if err := source.ReclaimState(t.Context(), "a"); !errors.Is(err, vm.ErrStorageUnavailable) {
			t.Errorf("without the pool, the result is %v", err)
		}
	})
}
