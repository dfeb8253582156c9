//go:build integration

package test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestMessagesSurviveAgentKills kills the agent while it copies messages from JetStream to
// PostgreSQL. The stream is not interrupted, so every message must arrive once, without redelivery.
func TestMessagesSurviveAgentKills(t *testing.T) {
	t.Parallel()
	testAgentKills(t, 3)
}

func testAgentKills(t *testing.T, kills int) {
	js, db := services.NATS(t), services.Postgres(t)
	if _, err := js.CreateStream(t.Context(), jetstream.StreamConfig{Name: "ORDERS", Subjects: []string{"orders.>"}}); err != nil {
		t.Fatal(err)
	}
	db.Exec("CREATE TABLE orders (id bigint)")
	published := 0
	publish := func(n int) {
		t.Helper()
		for range n {
			if _, err := js.Publish(t.Context(), "orders.new", fmt.Appendf(nil, `{"id":%d}`, published)); err != nil {
				t.Fatal(err)
			}
			published++
		}
	}
	arrived := func() int { return db.Count("SELECT count(DISTINCT id) FROM orders") }

	p := startServer(t, t.TempDir())
	n := p.join(t, startProxy(t, p), "edge-1")
	if err := os.MkdirAll(filepath.Join(n.data, "secrets"), 0o700); err != nil {
		t.Fatal(err)
	}
	for name, value := range map[string]string{"dsn": db.DSN, "nats": services.NATSPassword} {
		if err := os.WriteFile(filepath.Join(n.data, "secrets", name), []byte(value), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	// Slow inserts keep messages in flight.
	version := p.publish(t, "benthos", `
input:
  nats_jetstream:
    urls: ["nats://`+services.NATSUser+`:${secret:nats|url}@`+js.Conn().ConnectedAddr()+`"]
    stream: ORDERS
    subject: orders.>
    durable: orders
    ack_wait: 1h
output:
  sql_raw:
    driver: postgres
    dsn: ${secret:dsn}
    query: INSERT INTO orders (id) SELECT $1::bigint FROM pg_sleep(0.02)
    args_mapping: root = [ this.id ]
    max_in_flight: 4
`)
	p.setDesiredState("edge-1", "orders", "running", version)
	p.untilInSync(t, "edge-1", "orders", 1)
	for range kills {
		before := arrived()
		publish(200)
		wait.Until(t, "messages are flowing", func() (string, bool) {
			if got := arrived(); got < before+20 {
				return fmt.Sprintf("%d arrived, %d before", got, before), false
			}
			return "", true
		})
		n.Kill()
		n.run()
	}
	wait.Until(t, "every message", func() (string, bool) {
		if got := arrived(); got != published {
			return fmt.Sprintf("%d of %d arrived", got, published), false
		}
		return "", true
	})
	if got := db.Count("SELECT count(*) FROM orders"); got != published {
		t.Errorf("%d deliveries of %d messages", got, published)
	}
}
