package atlastest_test

import (
	"fmt"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func expectCode(t *testing.T, err error, want string) {
	t.Helper()
	if metal.ErrorCode(err) != want || want == "" && err != nil {
		t.Errorf("error = %v, want code %q", err, want)
	}
}

func TestVM(t *testing.T) {
	r, ctx := atlastest.NewRegion(t), t.Context()
	h := r.AddHost("h1", atlastest.Capacity(2048))
	c, spec := h.Client(), h.Spec(r.AddVM("a", "h1").Status.ID)

	h.LoseResponses(1)
	if _, err := c.CreateVM(ctx, "b", spec); err == nil || h.VM("b") == nil {
		t.Fatalf("a lost response returned %v and created %v", err, h.VM("b"))
	}
	_, err := c.CreateVM(ctx, "b", spec)
	expectCode(t, err, "")
	spec.Hostname = "other"
	_, err = c.CreateVM(ctx, "b", spec)
	expectCode(t, err, metalv1.CodeConflict)

	_, err = c.SetCompute(ctx, "b", metalv1.Compute{CPUMillicores: 1000, MemoryMiB: 1025})
	expectCode(t, err, metalv1.CodeInsufficientCapacity)
	_, err = c.SetCompute(ctx, "b", metalv1.Compute{CPUMillicores: 1000, MemoryMiB: 512})
	if o := h.VM("b").Observed; err != nil || !o.RestartRequired || o.Generation != 1 {
		t.Errorf("after a resize: %+v, %v", o, err)
	}
	// The guest holds its memory until it restarts.
	spec.MemoryMiB = 512
	_, err = c.CreateVM(ctx, "c", spec)
	if o := h.VM("c").Observed; err != nil || o.Error == nil || o.Error.Code != metalv1.CodeInsufficientCapacity {
		t.Errorf("a VM that does not fit: %+v, %v", o, err)
	}
	_, err = c.RestartVM(ctx, "b")
	if o := h.VM("b").Observed; err != nil || o.RestartRequired || o.Generation != 2 || h.VM("c").Observed.State != metalv1.StateRunning {
		t.Errorf("after a restart: %+v, %v", h.VMs(), err)
	}

	_, err = c.DeleteVM(ctx, "b")
	expectCode(t, err, "")
	_, err = c.GetVM(ctx, "b")
	expectCode(t, err, metalv1.CodeNotFound)
}

func TestMigration(t *testing.T) {
	describe := func(vm *metalv1.VM) string {
		switch {
		case vm == nil:
			return "absent"
		case vm.Migration != nil:
			return "locked"
		}
		return string(vm.Observed.State)
	}
	for _, tt := range []struct {
		finish, force, sourceDown, fail bool
		want                            string // the status, the source's copy and the destination's copy
	}{
		{finish: true, want: "completed absent running"},
		{want: "aborted running absent"},
		{finish: true, fail: true, want: "failed running absent"},
		{finish: true, sourceDown: true, want: "running locked locked"},
		{finish: true, force: true, sourceDown: true, want: "completed locked running"},
		{force: true, sourceDown: true, want: "aborted locked absent"},
	} {
		bubble.Test(t, func(t *testing.T) {
			r := atlastest.NewRegion(t)
			from, to := r.AddHost("h1", atlastest.Capacity(1024)), r.AddHost("h2", atlastest.Capacity(1024))
			id, c := r.AddVM("a", "h1").Status.ID, to.Client()
			if tt.fail {
				to.FailMigrations(&metalv1.Fault{Code: metalv1.CodeInternal})
			}
			_, err := c.CreateMigration(t.Context(), "m", metalv1.MigrationSpec{VirtualMachineID: id, Source: fmt.Sprintf("https://%s:9001", from.Registration.Address)})
			expectCode(t, err, "")
			_, err = from.Client().DeleteVM(t.Context(), id)
			expectCode(t, err, metalv1.CodeConflict)
			<-time.After(r.MigrationTime)
			from.SetDown(tt.sourceDown)
			end := c.AbortMigration
			if tt.finish {
				end = c.FinishMigration
			}
			_, err = end(t.Context(), "m", tt.force)
			if got := fmt.Sprint(to.Migration("m").Status, " ", describe(from.VM(id)), " ", describe(to.VM(id))); got != tt.want || (err != nil) != tt.fail {
				t.Errorf("%+v: got %q, %v", tt, got, err)
			}
		})
	}
}
