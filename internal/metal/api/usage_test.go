package api_test

import (
	"context"
	"encoding/json"
	"sync"
	"sync/atomic"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

// fakeUsage reports the guide's values for web-1. It fails for "broken".
type fakeUsage struct {
	// barrier, if set, holds each call until all expected calls have started.
	barrier atomic.Pointer[sync.WaitGroup]
}

func (f *fakeUsage) Usage(_ context.Context, id string) (*metalv1.Usage, error) {
	if barrier := f.barrier.Load(); barrier != nil {
		barrier.Done()
		barrier.Wait()
	}
	switch id {
	case "broken":
		return nil, errSecret
	case "web-1":
		return &metalv1.Usage{
			CPUSeconds: 12.5, MemoryBytes: 512 << 20,
			Disk:    &metalv1.DiskUsage{ReadBytes: 90 << 20, WriteBytes: 4 << 20, ReadOperations: 2100, WriteOperations: 310},
			Network: &metalv1.NetworkUsage{ReceivedBytes: 52000, SentBytes: 18000, ReceivedPackets: 160, SentPackets: 140},
		}, nil
	}
	return nil, nil
}

func TestListUsage(t *testing.T) {
	r := newFixture(t)
	var barrier sync.WaitGroup
	for _, id := range []string{"broken", "off", "web-1"} {
		spec := fullSpec()
		delete(spec, "network")
		r.put("/v1/vms/"+id, spec).Want(202)
		barrier.Add(1)
	}
	measured := func(path string) (ids string) {
		t.Helper()
		var list metalv1.VMList
		if err := json.Unmarshal(r.get(path).Want(200).Body, &list); err != nil {
			t.Fatal(err)
		}
		for _, v := range list.VMs {
			if v.Usage != nil {
				ids += v.ID
			}
		}
		return ids
	}
	if ids := measured("/v1/vms"); ids != "" {
		t.Errorf("a plain list has the usage of %q", ids)
	}
	r.usage.barrier.Store(&barrier)
	if ids := measured("/v1/vms?usage=true"); ids != "web-1" {
		t.Errorf("the list has the usage of %q, want web-1", ids)
	}
	r.get("/v1/vms?usage=maybe").WantMetalError(400, "invalid_request", false, "usage")
}
