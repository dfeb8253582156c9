//go:build integration

package bento_test

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

func natsToPostgres(n *node, js jetstream.JetStream, db *services.Database) string {
	n.secrets["nats"] = services.NATSPassword
	n.secrets["dsn"] = db.DSN
	return `
input:
  nats_jetstream:
    urls: ["` + js.Conn().ConnectedUrl() + `"]
    user: freehold
    password: "${secret:nats}"
    stream: ORDERS
    durable: orders
    ack_wait: 5s
output:
  postgres:
    dsn: ${secret:dsn}
    init_statement: CREATE TABLE IF NOT EXISTS orders (id bigint, at timestamptz DEFAULT now())
    query: INSERT INTO orders (id) VALUES ($1)
    args_mapping: root = [ this.id ]
    max_in_flight: 8
    batching: {count: 20, period: 20ms}
`
}

func createStream(t *testing.T, js jetstream.JetStream) {
	t.Helper()
	if _, err := js.CreateStream(t.Context(), jetstream.StreamConfig{Name: "ORDERS", Subjects: []string{"orders.>"}}); err != nil {
		t.Fatal(err)
	}
}

func publish(t *testing.T, js jetstream.JetStream, from, to int) {
	t.Helper()
	for i := from; i < to; i++ {
		if _, err := js.Publish(t.Context(), "orders.new", fmt.Appendf(nil, `{"id":%d}`, i)); err != nil {
			t.Fatal(err)
		}
	}
}

// No message is lost across repeated kills and a database restart.
func TestJetStreamToPostgreSQLLosesNothing(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	js, db := services.NATS(t), services.Postgres(t)
	createStream(t, js)
	// Slow the inserts so that messages are in flight at each kill.
	content := strings.Replace(natsToPostgres(n, js, db), "VALUES ($1)", "SELECT $1::bigint FROM pg_sleep(0.02)", 1)
	const rounds, perRound = 5, 400
	published := 0
	for round := range rounds {
		r := n.start(content)
		n.ready(r)
		enough := db.Count("SELECT count(DISTINCT id) FROM orders") + perRound/4
		publish(t, js, published, published+perRound)
		published += perRound
		wait.Until(t, "work to be in progress", func() (int, bool) {
			rows := db.Count("SELECT count(DISTINCT id) FROM orders")
			return rows, rows >= enough
		})
		if round == 1 {
			db.Stop()
			db.Start()
		}
		n.kill(r)
		t.Logf("killed with %d of %d messages stored", db.Count("SELECT count(DISTINCT id) FROM orders"), published)
		if f := r.Err(); f == nil || f.Class != hubv1.ClassTransient {
			t.Errorf("failure of a killed stream = %+v", f)
		}
	}
	r := n.start(content)
	n.ready(r)
	wait.Until(t, "every message", func() (int, bool) {
		rows := db.Count("SELECT count(DISTINCT id) FROM orders")
		return rows, rows == published
	})
	wait.NoError(t, "every acknowledgment", func() error {
		c, err := js.Consumer(t.Context(), "ORDERS", "orders")
		if err != nil {
			return err
		}
		if info := c.CachedInfo(); info.NumPending != 0 || info.NumAckPending != 0 {
			return fmt.Errorf("%d messages pending, %d unacknowledged", info.NumPending, info.NumAckPending)
		}
		return nil
	})
	n.stop(r)
	all := db.Count("SELECT count(*) FROM orders")
	t.Logf("%d messages, %d deliveries", published, all)
	if low, high := db.Count("SELECT min(id) FROM orders"), db.Count("SELECT max(id) FROM orders"); low != 0 || high != published-1 || all < published {
		t.Errorf("ids %d to %d, %d rows", low, high, all)
	}
}

// Stop must deliver or NAK in-flight messages, so that the next run need not wait for ack_wait.
func TestStopNaksFetchedMessages(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	js, db := services.NATS(t), services.Postgres(t)
	createStream(t, js)
	content := strings.Replace(natsToPostgres(n, js, db), "ack_wait: 5s", "ack_wait: 1h", 1)
	publish(t, js, 0, 2000)
	r := n.start(content)
	n.ready(r)
	wait.Until(t, "work to be in progress", func() (int, bool) {
		rows := db.Count("SELECT count(*) FROM orders")
		return rows, rows > 0
	})
	n.stop(r)
	r = n.start(content)
	n.ready(r)
	wait.Until(t, "every message", func() (int, bool) {
		rows := db.Count("SELECT count(DISTINCT id) FROM orders")
		return rows, rows == 2000
	})
	n.stop(r)
	if m := r.Metrics(); m.LagMessages != 0 {
		t.Errorf("lag = %d at the end", m.LagMessages)
	}
}

func TestBadMessageDoesNotBlockBatch(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	js, db := services.NATS(t), services.Postgres(t)
	createStream(t, js)
	publish(t, js, 0, 10)
	if _, err := js.Publish(t.Context(), "orders.bad", []byte(`{"id":"no number"}`)); err != nil {
		t.Fatal(err)
	}
	publish(t, js, 10, 20)
	r := n.start(natsToPostgres(n, js, db))
	n.ready(r)
	wait.Until(t, "the good messages", func() (int, bool) {
		rows := db.Count("SELECT count(DISTINCT id) FROM orders")
		return rows, rows == 20
	})
	wait.Until(t, "errors to be counted", func() (any, bool) {
		m := r.Metrics()
		return m, m.Errors > 0
	})
	n.stop(r)
}

func TestPostgreSQLQueueToJetStream(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	js, db := services.NATS(t), services.Postgres(t)
	createStream(t, js)
	db.Exec("CREATE TABLE outbox (id bigserial PRIMARY KEY, body jsonb)")
	db.Exec("INSERT INTO outbox (body) SELECT jsonb_build_object('n', g) FROM generate_series(1, 500) g")
	n.secrets["nats"], n.secrets["dsn"] = services.NATSPassword, db.DSN
	content := `
input:
  postgres:
    dsn: ${secret:dsn}
    query: SELECT id, body FROM outbox ORDER BY id LIMIT 50 FOR UPDATE SKIP LOCKED
    acknowledge: DELETE FROM outbox WHERE id = $1
    interval: 50ms
output:
  nats_jetstream:
    urls: ["` + js.Conn().ConnectedUrl() + `"]
    user: freehold
    password: ${secret:nats}
    subject: orders.${! json("body.n") }
    message_id: ${! json("id") }
`
	first := n.start(content)
	n.ready(first)
	wait.Until(t, "work to be in progress", func() (int, bool) {
		rows := db.Count("SELECT count(*) FROM outbox")
		return rows, rows < 500
	})
	n.kill(first)
	second := n.start(content)
	n.ready(second)
	wait.Until(t, "an empty outbox", func() (int, bool) {
		rows := db.Count("SELECT count(*) FROM outbox")
		return rows, rows == 0
	})
	db.Exec(`INSERT INTO outbox (body) VALUES ('{"n": 501}')`)
	wait.Until(t, "an empty outbox", func() (int, bool) {
		rows := db.Count("SELECT count(*) FROM outbox")
		return rows, rows == 0
	})
	n.stop(second)
	stream, err := js.Stream(t.Context(), "ORDERS")
	if err != nil {
		t.Fatal(err)
	}
	info, err := stream.Info(t.Context(), jetstream.WithSubjectFilter("orders.>"))
	if err != nil {
		t.Fatal(err)
	}
	if len(info.State.Subjects) != 501 || info.State.Msgs != 501 {
		t.Errorf("%d subjects, %d messages, want 501 of each", len(info.State.Subjects), info.State.Msgs)
	}
}

func TestQueryWithoutAcknowledgeRunsOnce(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	db := services.Postgres(t)
	n.secrets["dsn"] = db.DSN
	to := filepath.Join(t.TempDir(), "out")
	r := n.start(`
input:
  postgres: {dsn: "${secret:dsn}", query: "SELECT g AS id FROM generate_series(1, 3) g"}
output:
  file: {path: "` + to + `", codec: lines}
`)
	n.ended(r)
	if f := r.Err(); f != nil {
		t.Fatalf("failure = %+v", f)
	}
	if got, err := os.ReadFile(to); err != nil || string(got) != "{\"id\":1}\n{\"id\":2}\n{\"id\":3}\n" {
		t.Errorf("%q, %v", got, err)
	}
}

func TestSubprocessesExitWithStream(t *testing.T) {
	n := newNode(t)
	marker := filepath.Join(t.TempDir(), "pid")
	r := n.start(`
input:
  subprocess: {name: sh, args: [-c, "echo $$ > ` + marker + `; trap '' TERM HUP; while :; do sleep 0.1; done"]}
output:
  drop: {}
`)
	pid := wait.Until(t, "the stream's process", func() (string, bool) {
		b, _ := os.ReadFile(marker)
		pid := strings.TrimSpace(string(b))
		return pid, pid != ""
	})
	n.kill(r)
	if _, err := os.Stat("/proc/" + pid); !errors.Is(err, os.ErrNotExist) {
		t.Error("a process outlived its stream")
	}
}

func TestListenFailure(t *testing.T) {
	n := newNode(t)
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	r := n.start(httpPipeline(taken.Addr().String(), "http://127.0.0.1:1"))
	n.ended(r)
	select {
	case <-r.Ready():
		t.Error("stream became ready")
	default:
	}
	if f := r.Err(); f == nil || f.Class != hubv1.ClassTransient || f.Code != "listen_failed" || !strings.Contains(f.Message, "address already in use") {
		t.Errorf("failure = %+v", f)
	}
}
