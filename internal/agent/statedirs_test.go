package agent_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/agent/hubtest"
	"freehold.dev/freehold/internal/agent/streamstate"
	"freehold.dev/freehold/internal/testkit/wait"
)

// stateFixture is a node that runs generation 1 of the stream "orders".
type stateFixture struct {
	*node
	hub *hubtest.Hub
	dir string
}

func newStateFixture(t *testing.T) *stateFixture {
	f := &stateFixture{hub: hubtest.New(t), node: newNode(t)}
	f.hub.Publish("cfg-1", hubv1.EngineBenthos, "one")
	f.hub.Publish("cfg-2", hubv1.EngineProcess, "command: cat")
	f.boot()
	f.hub.AwaitAttempt(f.hub.Send("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	f.dir = f.untilRunning("orders").spec.StateDir
	return f
}

func (f *stateFixture) boot() {
	f.engine = newFakeEngine()
	config := f.config(f.hub)
	config.Engines[hubv1.EngineProcess] = f.engine
	f.runWith(config)
}

func (f *stateFixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *stateFixture) addDeadLetters(messages ...streamstate.Message) {
	f.t.Helper()
	store, err := streamstate.Open(f.dir)
	f.must(err)
	defer store.Close()
	for _, m := range messages {
		f.must(store.AddDeadLetter(streamstate.DeadLetter{Message: m}))
	}
}

func (f *stateFixture) ask(r agentv1.Request) agentv1.Response {
	r.RequestID, r.StreamID = rand.Text(), "orders"
	return f.hub.Request(r)
}

func (f *stateFixture) changeAll(kind string) agentv1.Response {
	return f.ask(agentv1.Request{Kind: kind, Selection: hubv1.MessageSelection{All: true}})
}

func (f *stateFixture) await(state hubv1.State, buffered, dead int64, conditions ...string) {
	f.t.Helper()
	f.hub.AwaitStream("orders", "to be "+string(state)+" with "+strings.Join(conditions, ", "), func(s agentv1.StreamReport) bool {
		if s.Metrics != nil {
			s.Backlog = s.Metrics.Backlog
		}
		sameConditions := slices.EqualFunc(s.Conditions, conditions, func(c hubv1.StreamCondition, want string) bool { return c.Type == want })
		return s.State == state && sameConditions && s.Backlog.Buffer.Messages == buffered && s.Backlog.DeadLetters.Messages == dead
	})
}

func (f *stateFixture) awaitDeletion() {
	f.t.Helper()
	wait.Until(f.t, "no state remains", func() ([]os.DirEntry, bool) {
		entries, err := os.ReadDir(filepath.Dir(f.dir))
		return entries, err == nil && len(entries) == 0
	})
}

func TestStateLastsUntilRemoval(t *testing.T) {
	f := newStateFixture(t)
	if info, err := os.Stat(f.dir); err != nil || info.Mode() != os.ModeDir|0o700 {
		t.Fatalf("state directory: %v, %v", info, err)
	}
	f.must(os.WriteFile(filepath.Join(f.dir, "position"), nil, 0o600))
	f.hub.AwaitAttempt(f.hub.Send("orders", 2, hubv1.StateStopped, "cfg-1", ""))
	f.mustStop()
	f.boot()
	f.hub.AwaitBoot(3)
	f.hub.AwaitAttempt(f.hub.Send("orders", 3, hubv1.StateRunning, "cfg-2", ""))
	_, err := os.Stat(filepath.Join(f.untilRunning("orders").spec.StateDir, "position"))
	f.must(err)
	f.hub.Send("orders", 4, hubv1.StateAbsent, "", "")
	f.awaitDeletion()
}

func TestBacklogIsNeverAbandoned(t *testing.T) {
	const stranded, dead = hubv1.ConditionBufferStranded, hubv1.ConditionDeadLetters
	f := newStateFixture(t)
	f.addDeadLetters(make([]streamstate.Message, 3)...)
	f.await(hubv1.StateRunning, 0, 3, dead)
	replay := func(id int64) hubv1.BacklogChange {
		return f.ask(agentv1.Request{Kind: agentv1.RequestReplay, Selection: hubv1.MessageSelection{IDs: []int64{id}}}).Change
	}
	if got := replay(1); got != (hubv1.BacklogChange{Messages: 1}) {
		t.Errorf("replay while running = %+v", got)
	}
	if got := f.changeAll(agentv1.RequestPurgeBuffer); got.Error == "" {
		t.Error("the buffer of a running pipeline was purged")
	}
	f.untilRunning("orders").end(nil)
	f.await(hubv1.StateCompleted, 1, 2, stranded, dead)
	f.hub.Send("orders", 2, hubv1.StateRunning, "cfg-2", "")
	f.await(hubv1.StateRunning, 1, 2, stranded, dead)
	f.hub.Send("orders", 3, hubv1.StateStopped, "cfg-1", "")
	f.await(hubv1.StateStopped, 1, 2, stranded, dead)
	if got := replay(2); got != (hubv1.BacklogChange{Messages: 1, Stranded: true}) {
		t.Errorf("replay while stopped = %+v", got)
	}
	f.hub.Send("orders", 4, hubv1.StateAbsent, "", "")
	f.await(hubv1.StateAbsent, 2, 1, stranded, dead)

	f.mustStop()
	if s, err := agent.ReadStatus(t.Context(), f.data); err != nil || s.Streams[0].Backlog.Buffer.Messages != 2 {
		t.Errorf("status of the stopped agent = %+v, %v", s, err)
	}
	f.boot()
	f.hub.AwaitBoot(3)
	f.hub.Send("orders", 5, hubv1.StateRunning, "cfg-1", "")
	f.await(hubv1.StateRunning, 2, 1, dead)
	if first := f.hub.FirstReport(); len(first[0].Conditions) == 0 {
		t.Errorf("the boot's first report hid the messages: %+v", first)
	}
	f.hub.Send("orders", 6, hubv1.StateAbsent, "", "")
	f.await(hubv1.StateAbsent, 2, 1, stranded, dead)
	f.changeAll(agentv1.RequestPurge)
	f.await(hubv1.StateAbsent, 2, 0, stranded)
	f.changeAll(agentv1.RequestPurgeBuffer)
	f.await(hubv1.StateAbsent, 0, 0)
	f.awaitDeletion()
}

func TestUnreadableStateIsKept(t *testing.T) {
	f := newStateFixture(t)
	junk, file := filepath.Join(f.dir, "junk"), filepath.Join(f.dir, "messages.db")
	f.must(errors.Join(os.WriteFile(junk, bytes.Repeat([]byte("junk"), 2000), 0o600), os.Rename(junk, file)))
	f.hub.Send("orders", 2, hubv1.StateAbsent, "", "")
	f.await(hubv1.StateAbsent, 0, 0, hubv1.ConditionBacklogUnreadable)
	f.hub.AwaitReports(2)
	f.must(os.Remove(file))
	f.awaitDeletion()
}

func TestMessagesWithoutStreamAreReported(t *testing.T) {
	f := &stateFixture{hub: hubtest.New(t), node: newNode(t)}
	f.dir = filepath.Join(f.data, "state", "orders")
	f.must(os.MkdirAll(f.dir, 0o700))
	f.addDeadLetters(streamstate.Message{})
	f.boot()
	f.await(hubv1.StateAbsent, 0, 1, hubv1.ConditionDeadLetters)
}

func TestReadDeadLetters(t *testing.T) {
	f := newStateFixture(t)
	if got := f.ask(agentv1.Request{Kind: agentv1.RequestDeadLetters, Limit: 1}); got.Error != "" || streamstate.Exists(f.dir) {
		t.Errorf("without a database: %+v", got)
	}
	large := bytes.Repeat([]byte{0xff, 0, 0x1b}, 500_000)
	f.addDeadLetters(streamstate.Message{Content: large, Metadata: map[string]any{"freehold_id": 1, "topic": "a\x1b", "qos": 1}}, streamstate.Message{})
	list := f.ask(agentv1.Request{Kind: agentv1.RequestDeadLetters, Limit: 1}).DeadLetters
	if l := list.Items[0]; list.Total != 2 || list.Next != 1 || l.Content != nil || !strings.HasPrefix(l.Preview, `\xff\x00\x1b`) {
		t.Errorf("first page = %+v", list)
	}
	if list := f.ask(agentv1.Request{Kind: agentv1.RequestDeadLetters, After: 1, Limit: 1}).DeadLetters; list.Next != 0 || list.Items[0].ID != 2 {
		t.Errorf("last page = %+v", list)
	}
	head := f.ask(agentv1.Request{Kind: agentv1.RequestDeadLetter, ID: 1}).DeadLetter
	tail := f.ask(agentv1.Request{Kind: agentv1.RequestDeadLetter, ID: 1, Offset: 1 << 20}).DeadLetter
	if !bytes.Equal(slices.Concat(head.Content, tail.Content), large) {
		t.Error("the content changed")
	}
	if want := map[string]string{"topic": `a\x1b`, "qos": "1"}; !maps.Equal(head.Metadata, want) {
		t.Errorf("metadata = %v", head.Metadata)
	}
	f.ask(agentv1.Request{Kind: agentv1.RequestPurge, Selection: hubv1.MessageSelection{All: true, Through: 1}})
	f.await(hubv1.StateRunning, 0, 1, hubv1.ConditionDeadLetters)
	if got := f.ask(agentv1.Request{Kind: agentv1.RequestDeadLetter, ID: 1}); got.DeadLetter != nil {
		t.Errorf("purged dead letter = %+v", got.DeadLetter)
	}
	if got := f.hub.Request(agentv1.Request{RequestID: "x", Kind: agentv1.RequestDeadLetters, StreamID: "../state/orders"}); got.Error == "" {
		t.Error("a path was accepted as a stream")
	}
}
