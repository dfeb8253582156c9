package rollout

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	hubcontroller "freehold.dev/freehold/internal/hub/controller"
	"freehold.dev/freehold/internal/hub/lease"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

// cluster adds the real lease keeper to the fixture, and machines that follow the protocol by themselves.
type cluster struct {
	*fixture
	machines []*machine
	live     *presence.Registry
	keeper   *lease.Keeper
	down     bool
	ids      int
	// most is the largest number of copies that ran at once. starts counts their starts.
	most, starts int
	// fromReceipt breaks the protocol: machines measure their leases from the response.
	fromReceipt bool
}

type machine struct {
	name string
	boot hub.Boot
	seq  int64
	// cut loses requests, and deaf loses responses. The delays apply to those about leases.
	cut, deaf                   bool
	requestDelay, responseDelay time.Duration
	inFlight                    []message

	target             agentv1.Command
	running, completed bool
	failure            *hubv1.Failure
	stranded           bool
	startFailure       *hubv1.Failure
	backlog            hubv1.Backlog
	leaseID, refusal   string
	until              time.Time
	askedAt, sentAt    time.Time
	sent               string
}

type message struct {
	at      time.Time
	deliver func()
}

func replicas(n int) func(*hubv1.RolloutSpec) { return func(s *hubv1.RolloutSpec) { s.Replicas = &n } }

// withCluster runs test after the rollout r has completed v1.
func withCluster(t *testing.T, names string, edit func(*hubv1.RolloutSpec), test func(*cluster)) {
	withFleet(t, names, func(fx *fixture) {
		c := &cluster{fixture: fx}
		for _, a := range fx.agents {
			c.machines = append(c.machines, &machine{name: a.name, boot: boot, seq: a.seq})
			c.editNode(a.name, func(n *hub.Node) { n.Status.Capabilities = []string{"process"} })
		}
		c.startServer(lease.New(time.Now))
		c.run(1)
		c.create("r", v1, noSoak, edit)
		c.run(15)
		c.conditions("r", "Ready")
		test(c)
	})
}

func noSoak(s *hubv1.RolloutSpec) { s.SoakSeconds = new(0) }

func (c *cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) editNode(name string, edit func(*hub.Node)) {
	n := get(c.fixture, hub.Nodes, name)
	edit(n)
	c.update(func(tx store.Tx) error { return hub.Nodes.Update(tx, n) })
}

func (c *cluster) drain(name string, drain bool) {
	c.editNode(name, func(n *hub.Node) { n.Spec.Drain = drain })
}

func (c *cluster) deleteRollout() {
	c.change(func(tx store.Tx) error {
		_, err := tx.Delete(hub.Rollouts.Kind.Name, "r", 0)
		return err
	})
}

func (c *cluster) stopServer() {
	c.stop()
	c.stop, c.down = func() {}, true
}

func (c *cluster) restartServer() {
	var keeper *lease.Keeper
	c.must(c.store.View(c.t.Context(), func(r store.Reader) (err error) {
		keeper, err = lease.Open(r, time.Now)
		return err
	}))
	c.startServer(keeper)
}

func (c *cluster) startServer(keeper *lease.Keeper) {
	c.stop()
	c.live = presence.New(time.Now)
	c.keeper = keeper
	log := slog.New(slog.DiscardHandler)
	manager := reconcile.New(c.store, log, prometheus.NewRegistry())
	controller := &Controller{
		Store: c.store, Ledger: c.ledger, Logger: log, LastReport: c.live.LastReport, FirstFullReport: c.live.FirstFullReport,
		Leases: c.keeper, Backlog: c.live.Backlog, Traffic: c.live.Traffic,
	}
	c.must(controller.Add(manager))
	// This controller expires the attempts that a node has lost, so that they are repeated.
	intents := &hubcontroller.Intents{Store: c.store, Ledger: c.ledger, Presence: c.live, Logger: log, Now: time.Now}
	c.must(manager.Add(intents.Controller()))
	c.stop, c.down = testkit.Run(c.t, manager.Run), false
}

// clone starts a copy of a machine's disk. The server then rejects the original.
func (c *cluster) clone(m *machine) {
	c.ids++
	c.machines = append(c.machines, &machine{name: m.name, target: m.target, boot: hub.Boot{ID: "clone", Seq: boot.Seq + int64(c.ids)}})
}

// run advances the cluster by the given number of seconds.
func (c *cluster) run(seconds int) {
	for range seconds {
		for _, m := range c.machines {
			c.supervise(m)
		}
		for _, m := range c.machines {
			c.step(m)
			c.most = max(c.most, len(c.running()))
		}
		c.pass(time.Second)
	}
}

// running returns the node and the version number of each copy that runs, such as "a1".
func (c *cluster) running() (copies []string) {
	for _, m := range c.machines {
		if m.running {
			copies = append(copies, m.name+strings.TrimPrefix(m.target.ConfigVersion, "cfg-"))
		}
	}
	return copies
}

// after checks which copies run after the given number of seconds.
func (c *cluster) after(seconds int, want string) {
	c.t.Helper()
	c.run(seconds)
	if got := strings.Join(c.running(), " "); got != want {
		c.t.Fatalf("running = %q, want %q: %s", got, want, get(c.fixture, hub.Rollouts, "r").Status.Message)
	}
}

func (m *machine) wantsRun() bool { return m.target.State == hubv1.StateRunning && !m.completed }

func (c *cluster) supervise(m *machine) {
	running := m.wantsRun() && m.startFailure == nil && (!m.target.Leased || time.Now().Before(m.until))
	if running && !m.running {
		c.starts++
	}
	m.running = running
}

func (c *cluster) step(m *machine) {
	node := get(c.fixture, hub.Nodes, m.name)
	if !c.down && node.Status.Presence == hubv1.PresenceOnline && c.live.OfflineIn(m.name) <= 0 {
		c.update(func(tx store.Tx) error {
			_, err := c.ledger.SetPresence(tx, m.name, hubv1.PresenceOffline)
			return err
		})
	}
	if !c.down && !m.cut && node.Name != "" && m.boot.Seq >= node.Status.Boot.Seq {
		c.report(m, node)
		if !m.deaf {
			c.poll(m)
			c.supervise(m)
			c.ask(m)
		}
	}
	for {
		i := slices.IndexFunc(m.inFlight, func(msg message) bool { return !msg.at.After(time.Now()) })
		if i < 0 {
			break
		}
		msg := m.inFlight[i]
		m.inFlight = slices.Delete(m.inFlight, i, i+1)
		msg.deliver()
	}
	c.supervise(m)
}

func (c *cluster) poll(m *machine) {
	if c.stream(m.name).Spec.Generation() == m.target.Generation {
		return
	}
	c.update(func(tx store.Tx) error {
		commands, _, err := c.ledger.Dispatch(tx, m.name, m.boot, 10)
		for _, command := range commands {
			if command.StreamID == stream {
				m.completed = command.Completed || (m.completed && command.ConfigVersion == m.target.ConfigVersion)
				m.target, m.failure = command, nil
			}
		}
		return err
	})
}

func (c *cluster) report(m *machine, node *hub.Node) {
	t := m.target
	s := agentv1.StreamReport{
		StreamID: stream, State: t.State, Generation: t.Generation, ConfigVersion: t.ConfigVersion, Leased: t.Leased, Error: m.failure,
	}
	switch {
	case m.completed && t.State == hubv1.StateRunning:
		s.State, s.HealthyConfigVersion = hubv1.StateCompleted, t.ConfigVersion
	case m.running:
		s.HealthyConfigVersion = t.ConfigVersion
	case m.wantsRun() && m.startFailure != nil:
		s.State = hubv1.StateFailed
		s.Error = m.startFailure
	case m.wantsRun():
		s.State = hubv1.StateStarting
		s.Conditions = []hubv1.StreamCondition{{Type: hubv1.ConditionWaitingForLease, Message: cmp.Or(m.refusal, "not yet")}}
	case m.stranded:
		s.Conditions = []hubv1.StreamCondition{{Type: hubv1.ConditionBufferStranded, Message: "the stream is stopped"}}
	}
	summary := fmt.Sprint(s, m.backlog)
	if summary == m.sent && time.Since(m.sentAt) < agentv1.HeartbeatInterval {
		return
	}
	m.sent, m.sentAt = summary, time.Now()
	m.seq++
	r := &agentv1.Report{BootID: m.boot.ID, BootSeq: m.boot.Seq, ReportSeq: m.seq, Full: true}
	if t.Generation > 0 {
		s.Metrics = &hubv1.Metrics{Backlog: m.backlog}
		r.Streams = []agentv1.StreamReport{s}
	}
	c.update(func(tx store.Tx) error {
		_, err := c.ledger.Report(tx, m.name, r)
		return err
	})
	lock, err := c.live.LockReports(c.t.Context(), m.name, node.UID)
	c.must(err)
	defer lock.Close()
	lock.Accept(r)
}

func (c *cluster) ask(m *machine) {
	sentAt := time.Now()
	wanted := m.wantsRun() && m.target.Leased
	if wanted && m.leaseID == "" {
		c.ids++
		m.leaseID = fmt.Sprint(c.ids)
	}
	request := agentv1.Lease{StreamID: stream, ID: m.leaseID, Generation: m.target.Generation, Held: sentAt.Before(m.until), Release: !wanted}
	fresh := wanted && request.Held && time.Since(m.askedAt) < agentv1.LeaseRenewInterval
	if m.leaseID == "" || fresh {
		return
	}
	m.askedAt = sentAt
	if request.Release {
		m.leaseID, m.until = "", time.Time{}
	}
	m.send(m.requestDelay, func() {
		results, err := c.keeper.Handle(session{c, m}, []agentv1.Lease{request})
		if err != nil {
			return
		}
		m.send(m.responseDelay, func() {
			m.refusal = results[0].Reason
			lapsed := request.Held && !time.Now().Before(m.until)
			if c.fromReceipt {
				sentAt = time.Now()
			}
			if results[0].Granted && !lapsed && m.leaseID == request.ID {
				m.until = latest(m.until, sentAt.Add(agentv1.LeaseDuration))
			}
		})
	})
}

func (m *machine) send(delay time.Duration, deliver func()) {
	m.inFlight = append(m.inFlight, message{time.Now().Add(delay), deliver})
}

type session struct {
	c *cluster
	m *machine
}

func (s session) View(f func(store.Reader, *hub.Node) error) error {
	node := get(s.c.fixture, hub.Nodes, s.m.name)
	if s.c.down || node.Status.Boot != s.m.boot {
		return hub.ErrSessionSuperseded
	}
	return s.c.store.View(s.c.t.Context(), func(r store.Reader) error { return f(r, node) })
}

func (s session) Update(f func(store.Tx, *hub.Node) error) error {
	node := get(s.c.fixture, hub.Nodes, s.m.name)
	return s.c.store.Update(s.c.t.Context(), func(tx store.Tx) error { return f(tx, node) })
}
