package ledger

import (
	"errors"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

func (fx *fixture) node(id string) (n *hub.Node) {
	fx.fail.Helper()
	fx.view(func(r store.Reader) (err error) {
		n, err = hub.Nodes.Get(r, id)
		return err
	})
	return n
}

func (fx *fixture) exists(kind, name string) (found bool) {
	fx.fail.Helper()
	fx.view(func(r store.Reader) error {
		_, err := r.Get(kind, name)
		found = err == nil
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		return err
	})
	return found
}

func (fx *fixture) tryEnroll(token, key string, boot hub.Boot) (n *hub.Node, err error) {
	err = fx.try(func(tx store.Tx) (err error) {
		n, err = fx.ledger.Enroll(tx, &agentv1.EnrollRequest{
			NodeID: "n", EnrollmentToken: token, PublicKey: key, Signature: "verified", BootID: boot.ID, BootSeq: boot.Seq,
		})
		return err
	})
	return n, err
}

func TestEnrollmentTokenIsBoundToKey(t *testing.T) {
	fx := newFixture(t)
	if _, err := fx.tryEnroll("guess", "key", hub.Boot{ID: "b", Seq: 1}); !errors.Is(err, hub.ErrInvalidEnrollment) {
		t.Fatalf("no node: %v", err)
	}
	token := fx.register("n")
	if n := fx.node("n"); n.Status.Presence != hubv1.PresencePending {
		t.Fatalf("registered as %+v", n.Status)
	}
	if _, err := fx.tryEnroll("guess", "key", hub.Boot{ID: "b", Seq: 1}); !errors.Is(err, hub.ErrInvalidEnrollment) {
		t.Fatalf("wrong token: %v", err)
	}
	first, err := fx.tryEnroll(token, "key", hub.Boot{ID: "b", Seq: 1})
	if err != nil || first.Status.Presence != hubv1.PresenceOffline {
		t.Fatalf("%+v %v", first, err)
	}
	again, err := fx.tryEnroll(token, "key", hub.Boot{ID: "c", Seq: 2})
	if err != nil || again.Status.Credential.ID != first.Status.Credential.ID || again.Status.Boot.Seq != 2 {
		t.Fatalf("retry: %+v %v", again, err)
	}
	if _, err := fx.tryEnroll(token, "another", hub.Boot{ID: "d", Seq: 1}); !errors.Is(err, hub.ErrInvalidEnrollment) {
		t.Fatalf("another key: %v", err)
	}
	fx.now = fx.now.Add(hub.EnrollmentTTL)
	if _, err := fx.tryEnroll(token, "key", hub.Boot{ID: "c", Seq: 2}); !errors.Is(err, hub.ErrInvalidEnrollment) {
		t.Fatalf("expired: %v", err)
	}
	err = fx.try(func(tx store.Tx) error {
		_, err := fx.ledger.RegisterNode(tx, "n", nil, hub.Enrollment{})
		return err
	})
	if !errors.Is(err, hub.ErrNodeExists) {
		t.Fatalf("registered twice: %v", err)
	}
	var invalid *hub.ValidationError
	if err := fx.try(func(tx store.Tx) error {
		_, err := fx.ledger.RegisterNode(tx, "__n", nil, hub.Enrollment{})
		return err
	}); !errors.As(err, &invalid) {
		t.Fatalf("a bad name: %v", err)
	}
}

func TestReenrollmentResetsNode(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	old := *a
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.RecordConflict(tx, "n", "two agents")
		return err
	})
	a.loseDisk()
	fx.expect("n", "orders", "unknown node_offline")
	if n := fx.node("n"); len(n.Status.Conditions) > 0 {
		t.Errorf("conditions %+v", n.Status.Conditions)
	}
	err := fx.try(func(tx store.Tx) error {
		_, err := fx.ledger.NewBoot(tx, "n", old.cred, BootInfo{Boot: hub.Boot{ID: "x", Seq: 9}})
		return err
	})
	if !errors.Is(err, hub.ErrNotEnrolled) {
		t.Errorf("a session of the old credential: %v", err)
	}
	if _, err := a.send(a.report(false)); !errors.Is(err, hub.ErrFullReportRequired) {
		t.Errorf("a partial first report: %v", err)
	}
	a.sendReport(true)
	a.work()
	fx.expect("n", "orders", "in_sync")
}

func TestNewestBootWins(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	boot := func(id string, seq int64) error {
		return fx.try(func(tx store.Tx) error {
			_, err := fx.ledger.NewBoot(tx, "n", a.cred, BootInfo{Boot: hub.Boot{ID: id, Seq: seq}, AgentVersion: "1.2.3"})
			return err
		})
	}
	if err := boot(a.boot.ID, 1); err != nil {
		t.Fatalf("the same boot: %v", err)
	}
	if err := boot("two", 2); err != nil {
		t.Fatalf("the next boot: %v", err)
	}
	if err := boot(a.boot.ID, 1); !errors.Is(err, hub.ErrSessionSuperseded) {
		t.Fatalf("the older boot: %v", err)
	}
	if err := boot("clone", 2); !errors.Is(err, hub.ErrIdentityConflict) {
		t.Fatalf("another agent: %v", err)
	}
	if n := fx.node("n"); n.Status.Boot.ID != "two" || n.Status.AgentVersion != "1.2.3" || n.Status.Presence != hubv1.PresenceOnline {
		t.Fatalf("the node is %+v", n.Status)
	}
	err := fx.try(func(tx store.Tx) error {
		_, _, err := fx.ledger.Dispatch(tx, "n", a.boot, 10)
		return err
	})
	if !errors.Is(err, hub.ErrSessionSuperseded) {
		t.Fatalf("a poll of the older boot: %v", err)
	}
}

func TestConflictExpires(t *testing.T) {
	fx := newFixture(t)
	fx.online("n")
	note := func(message string) (added bool) {
		fx.update(func(tx store.Tx) (err error) {
			added, err = fx.ledger.RecordConflict(tx, "n", message)
			return err
		})
		return added
	}
	clearAfter := func(minAge time.Duration) (cleared bool) {
		fx.update(func(tx store.Tx) (err error) {
			cleared, err = fx.ledger.ClearConflict(tx, "n", minAge)
			return err
		})
		return cleared
	}
	if !note("first") || note("second") {
		t.Fatal("want only the first conflict to be reported as new")
	}
	fx.now = fx.now.Add(time.Minute)
	note("third")
	c := fx.node("n").Status.Conditions
	if len(c) != 1 || c[0].Message != "third" || c[0].LastSeen.Sub(c[0].Since) != time.Minute {
		t.Fatalf("conditions %+v", c)
	}
	fx.now = fx.now.Add(9 * time.Minute)
	if clearAfter(10 * time.Minute) {
		t.Fatal("conflict cleared too early")
	}
	fx.now = fx.now.Add(time.Minute)
	if !clearAfter(10*time.Minute) || clearAfter(0) || len(fx.node("n").Status.Conditions) > 0 {
		t.Fatal("want the conflict to be cleared exactly once")
	}
}

func (fx *fixture) delete(node string, force bool) (gone bool) {
	fx.fail.Helper()
	fx.update(func(tx store.Tx) (err error) {
		gone, err = fx.ledger.DeleteNode(tx, Deletion{Node: node, Force: force, Principal: "ann"})
		return err
	})
	return gone
}

func (fx *fixture) finish(node string) (gone bool) {
	fx.fail.Helper()
	fx.update(func(tx store.Tx) (err error) {
		gone, err = fx.ledger.FinalizeNode(tx, node)
		return err
	})
	return gone
}

func TestDeleteNodeWaitsForStreams(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	a.disk["stray"] = &agentStream{desired: agentv1.Command{Generation: 2}, state: hubv1.StateRunning}
	a.work()
	if fx.finish("n") || fx.delete("n", false) {
		t.Fatal("node removed while its streams were running")
	}
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", State: hubv1.StateRunning}); !errors.Is(err, hub.ErrNodeDeleting) {
		t.Fatalf("write during deletion: %v", err)
	}
	if fx.delete("n", false) || fx.finish("n") {
		t.Fatal("node removed before it reported its streams absent")
	}
	leaving := fx.stream("n", "orders").Spec
	if leaving.Desired.State != hubv1.StateAbsent || leaving.Desired.Generation != 2 || fx.stream("n", "stray").Spec.Desired.Generation != 3 {
		t.Fatalf("declared %+v", leaving.Desired)
	}
	if _, err := fx.cancel(leaving.IntentID); err != nil {
		t.Fatal(err)
	}
	if fx.finish("n") || fx.stream("n", "orders").Spec.Desired.Generation != 3 {
		t.Fatal("canceled removal was not declared again")
	}
	a.work()
	for range 2 {
		if !fx.finish("n") {
			t.Fatal("node was not removed")
		}
	}
	for _, s := range []string{"n/orders", "n/stray"} {
		if fx.exists(hub.Streams.Kind.Name, s) {
			t.Errorf("%s was not removed", s)
		}
	}
	if fx.exists(hub.Nodes.Kind.Name, "n") || fx.intent(leaving.IntentID).State != hubv1.IntentCanceled {
		t.Error("want the node removed and its operations kept")
	}
	if _, err := a.send(a.report(true)); !errors.Is(err, hub.ErrNotEnrolled) {
		t.Errorf("report after deletion: %v", err)
	}
}

func TestDeleteIdleNode(t *testing.T) {
	fx := newFixture(t)
	fx.register("pending")
	i := fx.declare("pending", "orders", hubv1.StateRunning)
	fx.online("idle")
	if !fx.delete("pending", false) || !fx.delete("idle", false) {
		t.Fatal("nodes were not removed immediately")
	}
	fx.expectState(i.ID, hubv1.IntentCanceled)
	var missing *hub.NotFoundError
	if err := fx.try(func(tx store.Tx) error {
		_, err := fx.ledger.DeleteNode(tx, Deletion{Node: "idle"})
		return err
	}); !errors.As(err, &missing) {
		t.Fatalf("second delete: %v", err)
	}
}

func TestForceDeleteNode(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	i := fx.restart("n", "orders")
	a.poll()
	if fx.delete("n", false) || !fx.delete("n", true) {
		t.Fatal("want only forced deletion to remove the node")
	}
	got := fx.intent(i.ID)
	if got.State != hubv1.IntentSuperseded || got.Attempt.State != hubv1.AttemptAmbiguous || got.Open() {
		t.Errorf("in-flight intent is %s, attempt %+v", got.State, got.Attempt)
	}
	b := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	b.work()
	fx.expect("n", "orders", "in_sync")
}

func TestNonExpiringEnrollmentExpiresOnlyAfterItsUse(t *testing.T) {
	fx := newFixture(t)
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.RegisterNode(tx, "n", nil, NonExpiringEnrollment("token"))
		return err
	})
	for _, step := range []struct {
		after time.Duration
		key   string
		want  error
	}{
		{2 * hub.MaxEnrollmentTTL, "key", nil},
		{time.Minute, "other", hub.ErrInvalidEnrollment},
		{time.Minute, "key", nil},
		{hub.EnrollmentTTL, "key", hub.ErrInvalidEnrollment},
	} {
		fx.now = fx.now.Add(step.after)
		if _, err := fx.tryEnroll("token", step.key, hub.Boot{ID: "b", Seq: 1}); !errors.Is(err, step.want) {
			t.Fatalf("%+v: error = %v", step, err)
		}
	}
}

// A restored hub declares the removal under a generation that the node has used for another target.
func TestDeletionWithReusedGeneration(t *testing.T) {
	for _, state := range []hubv1.State{hubv1.StateAbsent, hubv1.StateRunning} {
		t.Run(string(state), func(t *testing.T) {
			fx := newFixture(t)
			a := fx.online("node-a")
			fx.declare("node-a", "orders", hubv1.StateRunning)
			a.work()
			fx.delete("node-a", false)

			r := a.report(true)
			s := &r.Streams[0]
			s.State, s.Generation = state, 2
			s.Target = hubv1.StreamTarget{State: state, ConfigVersion: "cfg-9"}
			if _, err := a.send(r); err != nil {
				t.Fatal(err)
			}
			if state == hubv1.StateRunning {
				if fx.finish("node-a") {
					t.Fatal("the node was removed while its stream ran")
				}
				a.work()
			}
			if !fx.finish("node-a") {
				t.Errorf("the node remains, and its stream is %v", fx.convergence("node-a", "orders"))
			}
		})
	}
}
