package check

import (
	"context"
	"errors"
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

// checkBackup backs the guest up, overwrites its data, and restores it in place.
func (s *step) checkBackup(ctx context.Context, p pair) (string, error) {
	g := p.guest
	vm, err := s.vmOf(ctx, g)
	if err != nil {
		return "", err
	}
	// During a restore, the host has two copies of the disk.
	if _, err := s.hostWithRoom(ctx, g.host, atlasv1.Allocation{DiskMiB: vm.Spec.DiskMiB}); err != nil {
		return "", err
	}
	saved, err := s.ask(ctx, g, "the guest to write test data", "write")
	if err != nil {
		return "", err
	}
	defer s.discard(ctx, kindBackup, g.vm)
	if err := s.create(ctx, kindBackup, g.vm, atlasv1.VMBackupSpec{VirtualMachine: g.vm}, "the backup"); err != nil {
		return "", err
	}
	if _, err := s.ask(ctx, g, "the guest to overwrite the data", "write"); err != nil {
		return "", err
	}

	g.usable = false
	defer s.discard(ctx, kindRestore, g.vm)
	if err := s.create(ctx, kindRestore, g.vm, atlasv1.VMRestoreSpec{Backup: g.vm, VirtualMachine: g.vm, Overwrite: true}, "the restore"); err != nil {
		return "", err
	}
	if err := s.awaitBoot(ctx, g, "the restored guest to boot"); err != nil {
		return "", err
	}
	restored, err := s.ask(ctx, g, "the guest to read the data", "read")
	if err != nil {
		return "", err
	}
	if restored.Disk != saved.Disk {
		return "", errors.New("the restored guest does not have the data that was backed up")
	}
	return "the restored guest booted with the data that was backed up", nil
}

// checkMigration moves the guest to its peer's host, while the peer keeps a connection to it busy.
func (s *step) checkMigration(ctx context.Context, p pair) (string, error) {
	if p.peer == nil {
		return "", errNoPeer
	}
	g, destination := p.guest, p.peer.host
	vm, err := s.vmOf(ctx, g)
	if err != nil {
		return "", err
	}
	if _, err := s.hostWithRoom(ctx, destination, atlasv1.Allocation{Resources: vm.Spec.Resources, VirtualMachines: 1}); err != nil {
		return "", err
	}
	if err := s.patchVM(ctx, g, map[string]any{"placement": onHost(destination)}, "the VM to be allowed on "+destination); err != nil {
		return "", err
	}
	before, err := s.ask(ctx, g, "the guest to write test data", "write")
	if err != nil {
		return "", err
	}
	// A broken mesh is the finding of another check, and does not prevent a migration.
	_, watchErr := s.ask(ctx, p.peer, "another guest to connect", "watch", g.meshAddress, echoPort)

	defer s.discard(ctx, kindMigration, g.vm)
	spec := atlasv1.MigrationSpec{VirtualMachine: g.vm, Host: destination, Mode: atlasv1.MigrationLive}
	if err := s.create(ctx, kindMigration, g.vm, spec, "the migration to "+destination); err != nil {
		return "", err
	}
	after, err := s.ask(ctx, g, "the guest to read the data", "read")
	switch {
	case err != nil:
		return "", err
	case after.Boot != before.Boot:
		return "", fmt.Errorf("the guest rebooted on its way to %s", destination)
	case after.Disk != before.Disk:
		return "", fmt.Errorf("the data on the guest's disk changed on its way to %s", destination)
	case after.Memory != before.Memory:
		return "", fmt.Errorf("the data in the guest's memory changed on its way to %s", destination)
	}
	moved := "moved to " + destination + " with its data and without a reboot"
	if watchErr != nil {
		return fmt.Sprintf("%s; the interruption was not measured: %v", moved, watchErr), nil
	}
	watched, err := s.ask(ctx, p.peer, "the open connection to respond", "unwatch", g.meshAddress)
	if err != nil {
		return "", fmt.Errorf("%s, but: %w", moved, err)
	}
	return fmt.Sprintf("%s; an open connection stalled for %d ms", moved, watched.InterruptionMS), nil
}
