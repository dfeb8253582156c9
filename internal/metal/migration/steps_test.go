package migration

import (
	"context"
	"math"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
)

func TestMaxWriteBytesOfHostileFiles(t *testing.T) {
	const disk = metalv1.MaxDiskMiB << 20
	for _, lengths := range [][]int64{{math.MaxInt64}, {math.MaxInt64, math.MaxInt64, 2}, {disk, -disk}} {
		var files []metalv1.SourceFile
		for _, n := range lengths {
			files = append(files, metalv1.SourceFile{LengthBytes: n})
		}
		if got := maxWriteBytes(files); got < disk || got+disk < 0 {
			t.Errorf("length of %v = %d", lengths, got)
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
