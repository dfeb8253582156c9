package shared

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	checkInterval = 3 * time.Second
	// slowRequest is the age at which a pending request is a fault. It leaves Ceph time to replace an OSD that has crashed.
	slowRequest = 15 * time.Second
	// adminTimeout is how long a daemon has to list its requests. It needs no network for that.
	adminTimeout = 15 * time.Second
	// maxAdminReply is far above the size of the longest list.
	maxAdminReply = 16 << 20
)

var vmRecords = []reconcile.Source{{Query: store.Query{Kind: vm.Records.Kind.Name}}}

// Monitor returns the controller that restarts storage daemons and records their faults. Its keys are VM IDs. It does
// not take the VM's lock, whose holder may be waiting for a QEMU that in turn waits for a daemon.
func (d *Disks) Monitor() reconcile.Controller {
	return reconcile.Controller{Name: "shared-disk", Sources: vmRecords, Reconciler: reconcile.Func(d.monitor), Workers: 256}
}

// Fault returns why the requests of a VM to one of its shared disks do not complete, or nil. It does not block.
func (d *Disks) Fault(vmID string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.faults[vmID]
}

func (d *Disks) monitor(ctx context.Context, id string) (reconcile.Result, error) {
	r, err := vm.Load(ctx, d.Store, id)
	if err != nil && !errors.Is(err, vm.ErrNotFound) {
		return reconcile.Result{}, fmt.Errorf("load VM: %w", err)
	}
	if errors.Is(err, vm.ErrNotFound) || !mayHaveSharedDisks(r) {
		d.setFault(ctx, id, nil)
		return reconcile.Result{}, nil
	}
	fault := d.forEachOpen(r, func(dir string, state openDisk) error { return d.check(ctx, r, dir, state) })
	d.setFault(ctx, id, fault)
	return reconcile.Result{After: checkInterval}, nil
}

func mayHaveSharedDisks(r *vm.Record) bool {
	return len(vm.SharedDisks(r)) > 0 || len(r.Spec.UnwantedVolumes()) > 0
}

// setFault records the result of a check. It replaces an error that is not safe to show to clients with a generic one.
func (d *Disks) setFault(ctx context.Context, id string, cause error) {
	fault := cause
	if rejected, ok := errors.AsType[*vm.RejectedError](cause); ok {
		fault = rejected
	} else if cause != nil {
		fault = unavailablef("the host cannot serve a shared disk; see its log")
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	switch hadFault := d.faults[id] != nil; {
	case fault != nil && !hadFault:
		d.Logger.WarnContext(ctx, "a shared disk is unavailable", "vm", id, "error", cause)
	case fault == nil && hadFault:
		d.Logger.InfoContext(ctx, "the shared disks are available again", "vm", id)
	}
	delete(d.faults, id)
	if fault != nil {
		d.faults[id] = fault
	}
}

// check replaces a daemon that is gone, hangs or has an outdated key, and returns the fault of its disk.
func (d *Disks) check(ctx context.Context, r *vm.Record, dir string, state openDisk) error {
	client, err := d.client(ctx, state.Pool, state.Image.Namespace)
	if err != nil {
		return err
	}
	runs, err := d.Daemons.HasStorageDaemon(ctx, dir)
	if err != nil {
		return err
	}
	if !runs && !hasGuest(r) {
		return nil // the VM controller closes the disk
	}
	if !runs || state.KeyDigest != ceph.KeyDigest(client.Key) {
		d.Logger.InfoContext(ctx, "restarting a storage daemon", "vm", r.Name, "disk", state.Name, "running", runs)
		return d.reopen(ctx, r, dir, state)
	}
	requests, err := pendingRequests(ctx, filepath.Join(dir, adminSocket))
	if err != nil && ctx.Err() == nil {
		d.Logger.WarnContext(ctx, "restarting a storage daemon that does not respond", "vm", r.Name, "disk", state.Name, "error", err)
		return d.reopen(ctx, r, dir, state)
	}
	return judge(state, requests)
}

func hasGuest(r *vm.Record) bool { return r.Status.Checkpoint.Process != nil }

// request is a request of a Ceph client that has not completed.
type request struct {
	AgeSeconds float64 `json:"age"`
	// Paused is 1 if the client holds the request back, because the pool is full or an administrator has paused it.
	Paused int `json:"paused"`
}

// judge returns the fault of a disk that has these requests, or nil.
func judge(state openDisk, requests []request) error {
	for _, r := range requests {
		switch {
		case r.Paused != 0:
			return unavailablef("the guest is waiting to write to %s, because storage pool %s is full or paused", describe(state.Name), state.Pool)
		case r.AgeSeconds >= slowRequest.Seconds():
			return unavailablef("the guest is waiting for %s, because storage pool %s does not respond to this host", describe(state.Name), state.Pool)
		}
	}
	return nil
}

// pendingRequests asks a daemon's Ceph client. Its admin socket takes a command that ends with a zero byte, and
// replies with a 32-bit length and a JSON document.
func pendingRequests(ctx context.Context, socket string) ([]request, error) {
	ctx, cancel := context.WithTimeout(ctx, adminTimeout)
	defer cancel()
	conn, err := fspath.Dial(ctx, socket)
	if err != nil {
		return nil, fmt.Errorf("connect to the admin socket: %w", err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	if _, err := io.WriteString(conn, `{"prefix":"objecter_requests"}`+"\x00"); err != nil {
		return nil, fmt.Errorf("ask for the pending requests: %w", err)
	}
	var length uint32
	var reply struct {
		Ops []request `json:"ops"`
	}
	err = binary.Read(conn, binary.BigEndian, &length)
	if err == nil {
		err = json.NewDecoder(io.LimitReader(conn, int64(min(length, maxAdminReply)))).Decode(&reply)
	}
	if err != nil {
		return nil, fmt.Errorf("read the pending requests: %w", err)
	}
	return reply.Ops, nil
}
