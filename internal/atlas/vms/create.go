package vms

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"slices"
	"unicode/utf8"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/store"
)

func (r *run) create(ctx context.Context) (verdict, error) {
	vm := r.vm
	vm.Status.State = atlasv1.StateCreating
	var source origin
	var pool atlas.Pool
	err := r.cfg.Store.View(ctx, func(v store.Reader) (err error) {
		// Another leader may have deleted the VM before this run set its fence. A later deletion replaces the fence.
		if err := r.checkUnchanged(v); err != nil {
			return err
		}
		if pool, err = atlas.LookupPool(v, vm.Spec.StoragePool); err != nil {
			return err
		}
		source, err = originOf(v, vm)
		return err
	})
	if wait := cmp.Or(source.wait, awaitPool(pool)); err != nil || wait.reason != "" {
		return wait, err
	}
	source.content.Firmware = cmp.Or(vm.Status.Hardware.Firmware, source.content.Firmware)
	source.content.Architecture = cmp.Or(source.content.Architecture, r.host.Status.Registration.Architecture)
	devices, err := r.loadDevices(ctx, &metalv1.Desired{})
	if err != nil {
		return verdict{}, err
	}
	if devices.wait.reason != "" {
		return devices.wait, nil
	}
	if v, err := r.advanceAddress(ctx, nil); err != nil || v.reason != "" {
		return v, err
	}
	set, err := r.loadVolumes(ctx)
	if err != nil {
		return verdict{}, err
	}
	// Give up the space of volumes that were removed since placement.
	vm.Status.Volumes = slices.DeleteFunc(slices.Clone(vm.Status.Volumes), func(name string) bool {
		return atlas.Attachment(&vm.Spec, name) == nil
	})
	attachments, missing := set.Attachments(nil)
	if missing != nil {
		return r.awaitFirstVolume(ctx, missing) // cloud-init must find them at the first boot
	}
	// Use the reserved size. If the spec has changed since placement, converge resizes the VM.
	size, _ := atlas.Reserved(vm, vm.Status.Host)
	spec := metalv1.VMSpec{
		Compute: computeOf(size), DiskMiB: size.DiskMiB, DiskLimits: metalv1.DiskLimits(vm.Spec.DiskLimits),
		Image: r.cfg.ImageSpec(source.content, r.host), Hostname: vm.Spec.Hostname, SSHKeys: vm.Spec.SSHKeys,
		UserData: vm.Spec.UserData, UserDataBase64: vm.Spec.UserDataBase64, Metadata: vm.Spec.Metadata,
		Network: addresses.NetworkSpec(vm, r.cfg.Mesh), Power: metalv1.PowerState(vm.Spec.Power), Volumes: attachments,
		Identity: source.identity, Devices: devices.devices, CDs: r.signedDiscs(devices), StoragePool: pool.OnHosts(),
	}
	if atlas.AwaitsRestore(&vm.Metadata) {
		spec.Power = metalv1.PowerStopped
	}
	if vm.Spec.StreamNode && r.cfg.UserData != nil {
		data, err := r.cfg.UserData(ctx, vm, r.host)
		if err != nil {
			v := waiting(paceFast, meta.ReasonReconciling, "prepare the stream node: %s", err)
			if _, needsOperator := errors.AsType[atlas.SetupError](err); needsOperator {
				v = stalled(paceFast, reasonSetupRequired, "%s", v.message)
			}
			return v, nil
		}
		spec.UserData, spec.UserDataBase64 = string(data), ""
		if !utf8.Valid(data) {
			spec.UserData = ""
			spec.UserDataBase64 = base64.StdEncoding.EncodeToString(data)
		}
	}
	seen, err := fromHost(r.client.CreateVM(ctx, r.id, spec))
	if err != nil {
		r.creating = true
		v := r.failed(err)
		if v.refused() {
			return verdict{}, cmp.Or(r.relocate(ctx, v), err)
		}
		return verdict{}, err
	}
	vm.Status.Restarts = vm.Spec.Restarts
	return r.converge(ctx, seen, pool)
}

func computeOf(size atlasv1.Resources) metalv1.Compute {
	return metalv1.Compute{CPUMillicores: int(size.CPUMillicores), MemoryMiB: int(size.MemoryMiB)}
}
