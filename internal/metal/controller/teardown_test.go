package controller_test

import (
	"errors"
	"slices"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/controller"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/metaltest"
)

func TestTeardown(t *testing.T) {
	r := newFixture(t)
	rec := r.running("a")
	var phases []metalv1.Phase
	r.host.Inject = func(call string) (f metaltest.Fault) {
		if call == "Hypervisor.Kill" || call == "Network.Remove" || call == "Storage.Remove" {
			f.Before = func() { phases = append(phases, r.get("a").Status.Phase) }
		}
		return f
	}
	if err := r.Delete(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	r.settle()
	if !slices.Equal(phases, []metalv1.Phase{metalv1.PhaseTeardownRuntime, metalv1.PhaseTeardownNetwork, metalv1.PhaseTeardownDisk}) {
		t.Fatalf("the phases recorded before each removal: %v", phases)
	}
	if left := r.host.Resources("a", rec.Spec.Slot); r.get("a") != nil || len(left) > 0 {
		t.Fatalf("left: record %v, %v", r.get("a"), left)
	}
	r.checkInvariants()
}

func TestTeardownSkipsBackoff(t *testing.T) {
	r := newFixture(t)
	r.host.FailImage("debian@1", image.ErrIntegrity)
	r.create("a", testSpec())
	r.settle()
	if err := r.Delete(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	r.settle()
	if rec := r.get("a"); rec != nil {
		t.Fatalf("unexpected status: %s", describe(rec.Status))
	}
}

func TestTeardownWhenProbeFails(t *testing.T) {
	for _, call := range []string{"Storage.Lookup", "Hypervisor.Probe"} {
		t.Run(call, func(t *testing.T) {
			r := newFixture(t)
			rec := r.running("a")
			killed := false
			r.host.Inject = func(c string) metaltest.Fault {
				killed = killed || c == "Hypervisor.Kill"
				// Probing succeeds again once the process is killed.
				return metaltest.Fault{FailBefore: c == call && (c != "Hypervisor.Probe" || !killed)}
			}
			if err := r.Delete(t.Context(), "a"); err != nil {
				t.Fatal(err)
			}
			r.settle()
			if left := r.host.Resources("a", rec.Spec.Slot); r.get("a") != nil || len(left) > 0 {
				t.Fatalf("left: record %v, %v", r.get("a"), left)
			}
			r.checkInvariants()
		})
	}
}

func TestSweepRemovesOrphans(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.host.AddOrphan("stray", 77)
	r.start()
	r.settle()
	if left := r.host.Resources("stray", 77); len(left) > 0 {
		t.Fatalf("orphaned resources remain: %v", left)
	}
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestSweepWithoutRecords(t *testing.T) {
	r := newFixture(t)
	r.host.AddOrphan("stray", 77)
	if err := r.c.Sweep(t.Context()); !errors.Is(err, controller.ErrNoRecords) {
		t.Fatalf("error %v", err)
	}
	if left := r.host.Resources("stray", 77); len(left) != 4 {
		t.Fatalf("left: %v", left)
	}
}
