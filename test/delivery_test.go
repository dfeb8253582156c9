//go:build integration

package test

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

const ordersPipeline = `
input:
  mqtt: {urls: ["tcp://%s"], topics: [orders], client_id: orders, qos: 1, clean_session: false}
buffer:
  disk: {limit: 1MB}
dead_letters: {}
pipeline:
  processors:
    - mapping: 'root = {"id": this.id, "amount": %s}'
output:
  sql_insert:
    driver: postgres
    dsn: %q
    table: orders
    columns: [id, amount]
    args_mapping: root = [this.id, this.amount]
    max_in_flight: 4
    batching: {count: 500, period: 100ms}
`

// TestAcknowledgedMessagesArriveOrAreKept sends numbered messages from Mosquitto to PostgreSQL through
// an outage of the sink, a full buffer, a new version, and kills of the stream and its agent.
func TestAcknowledgedMessagesArriveOrAreKept(t *testing.T) {
	t.Parallel()
	const total, patience = 100_000, 3 * time.Minute
	// The mapping fails on some of these amounts, and the table's constraint on the others.
	invalid := map[int]string{11: "-1", 25_000: `"many"`, 25_001: "-1", 50_000: "-1", 77_777: `"many"`, total: "-1"}
	broker, db := services.Mosquitto(t), services.Postgres(t)
	db.Exec("CREATE TABLE orders (id int, amount int CHECK (amount > 0))")
	services.SubscribeMQTT(t, broker, "orders", "orders")
	payload := func(id int) string { return fmt.Sprintf(`{"id":%d,"amount":%s}`, id, cmp.Or(invalid[id], "1")) }
	publish := func(first, last int) { services.PublishMQTT(t, broker, "orders", first, last, payload) }
	untilRows := func(atLeast int) {
		t.Helper()
		wait.Within(t, patience, fmt.Sprint(atLeast, " rows"), func() (int, bool) {
			rows := db.Count("SELECT count(DISTINCT id) FROM orders")
			return rows, rows >= atLeast
		})
	}

	p := startServer(t, t.TempDir())
	n := p.join(t, startProxy(t, p), "edge")
	until := func(what, path string, ok func(object) bool) object {
		t.Helper()
		return wait.Within(t, patience, what, func() (object, bool) {
			o := p.want(http.StatusOK, "GET", streamPath("edge", "orders")+path, "")
			return o, ok(o)
		})
	}
	deploy := func(amount string) {
		t.Helper()
		version := p.publish(t, "benthos", fmt.Sprintf(ordersPipeline, broker.Address, amount, db.DSN))
		p.setDesiredState("edge", "orders", "running", version)
		until(version+" runs", "", func(o object) bool {
			return o.str("observed.config_version") == version && o.str("observed.state") == "running"
		})
	}
	deploy("this.amount * 1")
	publish(1, 20_000)
	untilRows(5_000)

	db.Stop()
	publish(20_001, 60_000)
	until("the buffer is full", "", func(o object) bool {
		return o.str("convergence") == "degraded" && o.str("convergence_reason") == "buffer_full"
	})
	until("the depth is visible", "/metrics", func(o object) bool {
		return o.num("backlog.buffer.bytes") > 990_000 && o.num("backlog.buffer.bytes") <= 1_000_000
	})
	deploy("this.amount * 2")
	n.killPipelines()

	db.Start()
	untilRows(35_000)
	n.Kill()
	n.killPipelines()
	publish(60_001, total)
	n.run()
	untilRows(total - len(invalid))
	until("the buffer is empty", "/metrics", func(o object) bool {
		return o.num("backlog.buffer.messages") == 0 && o.num("backlog.dead_letters.messages") >= len(invalid)
	})
	want, kept := map[string]bool{}, map[string]bool{}
	for id := range invalid {
		want[payload(id)] = true
	}
	until("exactly the invalid messages are dead letters", "/dead-letters", func(o object) bool {
		for _, letter := range o.items() {
			kept[letter.str("preview")] = true
		}
		return maps.Equal(kept, want)
	})

	deploy("this.amount.number(1).abs()")
	p.want(http.StatusOK, "POST", streamPath("edge", "orders")+"/dead-letters/replay", `{"all":true}`)
	untilRows(total)
	p.untilInSync(t, "edge", "orders", 3)
	t.Logf("%d duplicates", db.Count("SELECT count(*) FROM orders")-total)
}

// killPipelines sends SIGKILL to the node's pipelines, of which there must be at least one.
func (n *node) killPipelines() {
	n.t.Helper()
	processes, _ := filepath.Glob("/proc/[0-9]*")
	killed := false
	for _, dir := range processes {
		environment, _ := os.ReadFile(dir + "/environ")
		if strings.Contains(string(environment), "FREEHOLD_STATE_DIR="+n.data+"/") {
			pid, _ := strconv.Atoi(filepath.Base(dir))
			killed = syscall.Kill(pid, syscall.SIGKILL) == nil || killed
		}
	}
	if !killed {
		n.t.Fatal("no pipeline was running")
	}
}
