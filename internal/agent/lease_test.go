package agent

import (
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

func declareReplica(t *testing.T, w *simulator, state hubv1.State, version string) {
	t.Helper()
	w.engine[version] = "ok"
	c := command("orders", w.accepted["orders"].Generation+1, state, version, "")
	c.Leased = true
	mustAccept(t, w, c)
	w.settle()
}

// grantLease grants the node's only request after a delay, and returns the request.
func grantLease(w *simulator, delay time.Duration) agentv1.Lease {
	round := w.core.LeaseRequest(false)
	w.now = w.now.Add(delay)
	w.core.LeaseResponse(round, agentv1.LeaseResponse{Results: []agentv1.LeaseResult{{Granted: true}}})
	w.settle()
	return round.Leases[0]
}

func wantLeaseWait(t *testing.T, w *simulator) {
	t.Helper()
	if s := w.state("orders"); len(w.runs) > 0 || s.Error != nil || len(s.Conditions) != 1 {
		t.Fatalf("the stream is not waiting for its lease: %+v", s)
	}
}

func TestReplicaNeedsFreshLease(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	declareReplica(t, w, hubv1.StateRunning, "cfg-1")
	wantLeaseWait(t, w)
	grantLease(w, agentv1.LeaseDuration)
	wantLeaseWait(t, w)
	first := grantLease(w, 0)
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", "")

	w.boot()
	w.clean()
	w.settle()
	wantLeaseWait(t, w)
	if second := grantLease(w, 0); second.ID == first.ID || second.Held {
		t.Errorf("the lease survived a reboot: %+v", second)
	}
	declareReplica(t, w, hubv1.StateStopped, "cfg-1")
	if !grantLease(w, 0).Release || len(w.core.LeaseRequest(false).Leases) > 0 {
		t.Error("the lease was not released exactly once")
	}
}

func TestLeaseExpiryIsNoFailure(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	deploy(t, w, "cfg-1", "ok")
	w.advance(time.Minute)
	declareReplica(t, w, hubv1.StateRunning, "cfg-2")
	for range 2 * fallbackAfterExits {
		grantLease(w, 0)
		want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
		w.now = w.now.Add(agentv1.LeaseDuration)
		for token := range w.runs {
			delete(w.runs, token)
			w.core.Ended(ctx, "orders", token, failure(hubv1.ClassTransient, "supervisor_lost", "killed"))
		}
		w.settle()
		wantLeaseWait(t, w)
	}
}
