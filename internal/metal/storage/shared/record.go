package shared

import (
	"context"
	"errors"
	"fmt"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/metal/vm"
)

// SaveRecord atomically replaces the record of the VM with the given ID in a pool.
func (d *Disks) SaveRecord(ctx context.Context, pool, id string, data []byte) error {
	namespace := metalv1.VMNamespace(id)
	return d.use(ctx, pool, namespace, func(client ceph.Client) error { return client.PutObject(ctx, namespace, metalv1.RecordObject, data) })
}

// LoadRecord returns what a host has last passed to SaveRecord. It returns vm.ErrConflict if none has.
func (d *Disks) LoadRecord(ctx context.Context, pool, id string) ([]byte, error) {
	return d.loadObject(ctx, pool, id, metalv1.RecordObject, "record")
}

// SaveVariables atomically replaces the UEFI variables of a VM in a pool. See [ceph.Client.PutCurrent] for read.
func (d *Disks) SaveVariables(ctx context.Context, pool, id string, read func() ([]byte, error)) error {
	namespace := metalv1.VMNamespace(id)
	return d.use(ctx, pool, namespace, func(client ceph.Client) error {
		return client.PutCurrent(ctx, namespace, metalv1.VariablesObject, read)
	})
}

// LoadVariables returns the UEFI variables that were last saved. It returns vm.ErrConflict if there are none.
func (d *Disks) LoadVariables(ctx context.Context, pool, id string) ([]byte, error) {
	return d.loadObject(ctx, pool, id, metalv1.VariablesObject, "UEFI variables")
}

func (d *Disks) loadObject(ctx context.Context, pool, id, object, what string) (data []byte, _ error) {
	namespace := metalv1.VMNamespace(id)
	err := d.use(ctx, pool, namespace, func(client ceph.Client) (err error) {
		data, err = client.GetObject(ctx, namespace, object)
		return err
	})
	if errors.Is(err, ceph.ErrNotFound) {
		return nil, conflictf("storage pool %s has no %s of the virtual machine", pool, what)
	}
	return data, err
}

// CheckAccess asks the monitors whether this host may still use a disk. It returns [ceph.ErrBlocked] or [ceph.ErrDenied]
// if the host is fenced, and [ceph.ErrUnavailable] if they do not respond. It does not depend on any OSD.
func (d *Disks) CheckAccess(ctx context.Context, disk vm.SharedDisk) error {
	client, err := d.client(ctx, disk.Pool, disk.Namespace)
	if err != nil {
		return err
	}
	state, err := client.State(ctx)
	if err != nil {
		return fmt.Errorf("read the state of storage pool %s: %w", disk.Pool, err)
	}
	if slices.Contains(state.Blocked, ceph.SourceAddress(client.Monitors[0])) {
		return ceph.ErrBlocked
	}
	return nil
}
