package api_test

import (
	"bytes"
	"context"
	"net/http"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/export"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

type noViews struct{ export.Hypervisor }

func (noViews) Instances(context.Context) ([]string, error) { return nil, nil }
func (noViews) EndFlatten(context.Context, string) error    { return nil }
func (noViews) Probe(context.Context, string) (vm.Instance, error) {
	return vm.Instance{State: vm.Absent}, nil
}

// newExports returns a real export manager. The disk of the VM named "damaged" cannot be read.
func (r *fixture) newExports() *export.Manager {
	m, err := export.New(r.t.Context(), export.Config{
		Hypervisor: noViews{}, Load: r.vms.Get, Logger: discard(),
		Exclusive: func(ctx context.Context, _ string, f func(context.Context) error) error { return f(ctx) },
		Image: func(context.Context, metalv1.ImageSpec, string) (image.Files, error) {
			return image.Files{Kernel: guidePath}, nil
		},
		DeviceState: func(*vm.Record, string) (storage.DeviceState, error) { return storage.DeviceState{}, nil },
		Files: func(r *vm.Record, _ string) (storage.Files, error) {
			return storage.Files{Disks: []storage.DiskFile{{Name: metalv1.BootDiskName, Path: r.Name}}}, nil
		},
		ReadFile: func(_ context.Context, _ qcow2.User, path string, _ int64) extent.Seq {
			return func(yield func(extent.Extent, error) bool) {
				if yield(extent.Extent{Length: extent.BlockSize}, nil) && path == "damaged" {
					yield(extent.Extent{}, errSecret)
				}
			}
		},
	})
	if err != nil {
		r.t.Fatal(err)
	}
	return m
}

func TestExportErrors(t *testing.T) {
	r := newFixture(t)
	const path = "/v1/vms/damaged/exports/e"
	r.put(path, object{}).WantMetalError(404, "not_found", false)
	r.createWithDisk("damaged")
	r.put(path, object{"since": "e"}).WantMetalError(400, "invalid_request", false, "since")
	r.put(path, object{}).Want(http.StatusOK)
	r.get(path+"/disks/other").WantMetalError(404, "not_found", false, "other")
	r.get(path+"/files/initrd").WantMetalError(404, "not_found", false, "initrd")
	var last error
	for _, last = range extent.Decode(bytes.NewReader(r.get(path+"/disks/_boot").Want(http.StatusOK).Body), 1<<20) {
	}
	if last == nil || strings.Contains(last.Error(), "/var") {
		t.Errorf("the stream ended with %v", last)
	}
	r.get(path+"/disks/_boot").WantMetalError(404, "not_found", false, "could not be read")
	r.put(path, object{}).WantMetalError(409, "conflict", false, "new ID")
}
