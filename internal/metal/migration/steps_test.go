package migration

import (
	"context"
	"errors"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestSnapshotCannotOverwriteTheImage(t *testing.T) {
	for _, name := range []string{"rootfs", "kernel", "initrd"} {
		err := (&attempt{record: &Record{}}).snapshot(t.Context(), func(context.Context, int) (*metalv1.SourceSnapshot, error) {
			return &metalv1.SourceSnapshot{Sequence: 1, Files: []metalv1.SourceFile{{Name: "disk.0.qcow2"}, {Name: name}}}, nil
		})
		if !errors.Is(err, vm.ErrConflict) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestRollbackDoesNotAbandonStoppedSource(t *testing.T) {
	a := &attempt{record: &Record{Status: Progress{Imported: true}}}
	forbidden := func(context.Context) error {
		return &metalclient.Error{FailureDetail: metalv1.FailureDetail{Code: metalv1.CodeForbidden}}
	}
	if a.undo(t.Context(), forbidden, true) == nil {
		t.Error("the rollback continued although the source refused to start the guest")
	}
}
