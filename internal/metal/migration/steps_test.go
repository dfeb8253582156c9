package migration

import (
	"context"
	"math"
	"testing"
	"time"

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
		if got := MaxWriteBytes(files); got < disk || got+disk < 0 {
			t.Errorf("length of %v = %d", lengths, got)
		}
	}
}

func TestRollbackDoesNotAbandonStoppedSource(t *testing.T) {
	a := &attempt{record: &Record{Status: Progress{Imported: true}}}
	forbidden := func(context.Context) error {
		return &metalclient.Error{Code: metalv1.CodeForbidden}
	}
	if a.undo(t.Context(), forbidden, true) == nil {
		t.Error("the rollback continued although the source refused to start the guest")
	}
}

func TestSlowShutdownIsNotAFailure(t *testing.T) {
	waiting := replyOf(nil, ErrPending).decode(nil)
	for name, c := range map[string]struct {
		step    Step
		err     error
		elapsed time.Duration
		want    bool
	}{
		"shutting down":      {StepStop, waiting, 80 * time.Second, true},
		"overdue":            {StepStop, waiting, 120 * time.Second, false},
		"source unreachable": {StepStop, ErrTransfer, time.Second, false},
		"another step":       {StepCopy, waiting, time.Second, false},
	} {
		p := Progress{Step: c.step, StoppedAt: new(modelNow)}
		if got := p.awaitsShutdown(c.err, modelNow.Add(c.elapsed)); got != c.want {
			t.Errorf("%s: awaitsShutdown = %t, want %t", name, got, c.want)
		}
	}
}
