package api_test

import (
	"context"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/failover"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

// fakeRecords is a storage pool with the record of one VM, which has no device state.
type fakeRecords struct {
	failover.Pool
	failover.Files
	data []byte
}

func (f *fakeRecords) SaveRecord(_ context.Context, _, _ string, data []byte) error {
	f.data = data
	return nil
}

func (f *fakeRecords) LoadRecord(context.Context, string, string) ([]byte, error) { return f.data, nil }

func (*fakeRecords) LiveStateVersion(string) string { return "" }

func (*fakeRecords) RemoveTPMSocket(string) error { return nil }

func (*fakeRecords) ReadAllState(*vm.Record) (storage.AllDeviceState, error) {
	return storage.AllDeviceState{}, nil
}

func (r *fixture) newFailover(s store.Store) *failover.Manager {
	records := &fakeRecords{}
	r.failover = &failover.Manager{Store: s, Host: r.host, Pool: records, Files: records, Architecture: "amd64"}
	return r.failover
}

// leaveRecord makes the pool have the record of a VM that the host lacks.
func (r *fixture) leaveRecord(id string) {
	r.t.Helper()
	r.createWithDisk(id)
	r.observe(id, func(rec *vm.Record) { rec.Spec.StoragePool = "ceph" })
	if err := r.failover.Save(r.t.Context(), id); err != nil {
		r.t.Fatal(err)
	}
	if err := r.vms.Delete(r.t.Context(), id); err != nil {
		r.t.Fatal(err)
	}
	r.finalize(id)
}
