//go:build integration

package bento_test

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/s3test"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// connector is an output and an input that meet at a broker, whose address replaces ADDRESS.
type connector struct {
	start         func(testing.TB) *services.Server
	output, input string
	// finite means that the input reads what is there and ends.
	finite bool
	// lossy means that the protocol has no acknowledgments, so only health is checked.
	lossy bool
	// eager means that the output fails to start without its broker.
	eager bool
}

// The settings are those that docs/explanation/hub.md gives for at-least-once delivery.
func TestBrokersLoseNothing(t *testing.T) {
	t.Parallel()
	const (
		nats     = `urls: ["nats://` + services.NATSUser + `:a%20$ecret%3A%20%22x%22@ADDRESS"]`
		postgres = `driver: postgres, dsn: "postgres://freehold@ADDRESS/postgres?sslmode=disable", table: orders, columns: [id]`
		s3       = `bucket: orders, endpoint: "http://ADDRESS", force_path_style_urls: true, region: us-east-1,
    credentials: {id: ` + s3test.AccessKey + `, secret: ` + s3test.SecretKey + `}`
	)
	kafka := func(t testing.TB) *services.Server { return services.Kafka(t, "orders") }
	testConnectors(t, map[string]connector{
		"mqtt": {
			start:  services.Mosquitto,
			output: `mqtt: {urls: ["tcp://ADDRESS"], topic: orders, client_id: writer, qos: 1}`,
			input:  `mqtt: {urls: ["tcp://ADDRESS"], topics: [orders], client_id: reader, qos: 1, clean_session: false}`,
		},
		"redis_streams": {
			start:  services.Redis,
			output: `redis_streams: {url: "redis://ADDRESS", stream: orders}`,
			input:  `redis_streams: {url: "redis://ADDRESS", streams: [orders], consumer_group: g, client_id: reader}`,
		},
		"redis_pubsub": {
			start:  services.Redis,
			output: `redis_pubsub: {url: "redis://ADDRESS", channel: orders}`,
			input:  `redis_pubsub: {url: "redis://ADDRESS", channels: [orders]}`,
			lossy:  true,
		},
		"nats_jetstream": {
			start:  startJetStream,
			output: `nats_jetstream: {` + nats + `, subject: orders}`,
			input:  `nats_jetstream: {` + nats + `, stream: ORDERS, durable: reader, bind: true}`,
		},
		"nats": {
			start:  services.NATSServer,
			output: `nats: {` + nats + `, subject: orders}`,
			input:  `nats: {` + nats + `, subject: orders}`,
			lossy:  true,
		},
		"kafka": {
			start:  kafka,
			output: `kafka: {addresses: ["ADDRESS"], topic: orders, ack_replicas: true}`,
			input:  `kafka: {addresses: ["ADDRESS"], topics: [orders], consumer_group: g, group: {session_timeout: 6s, heartbeat_interval: 1s}}`,
			eager:  true,
		},
		"kafka_franz": {
			start:  kafka,
			output: `kafka_franz: {seed_brokers: ["ADDRESS"], topic: orders}`,
			input:  `kafka_franz: {seed_brokers: ["ADDRESS"], topics: [orders], consumer_group: g}`,
		},
		"postgres": {
			start: func(t testing.TB) *services.Server {
				db := services.Postgres(t)
				db.Exec("CREATE TABLE orders (id bigint)")
				return db.Server
			},
			output: `sql_insert: {` + postgres + `, args_mapping: "root = [this.id]"}`,
			input:  `sql_select: {` + postgres + `}`,
			finite: true,
		},
		"aws_s3": {
			start:  func(t testing.TB) *services.Server { return services.S3(t, "orders") },
			output: `aws_s3: {` + s3 + `, path: '${! json("id") }.json'}`,
			input:  `aws_s3: {` + s3 + `}`,
			finite: true,
		},
	})
}

func startJetStream(t testing.TB) *services.Server {
	server := services.NATSServer(t)
	stream, err := services.JetStream(t, server).CreateStream(t.Context(), jetstream.StreamConfig{Name: "ORDERS", Subjects: []string{"orders"}})
	if err == nil {
		_, err = stream.CreateConsumer(t.Context(), jetstream.ConsumerConfig{Durable: "reader", AckWait: 3 * time.Second})
	}
	if err != nil {
		t.Fatal(err)
	}
	return server
}

// testConnectors runs all cases at once, whatever -parallel is, because they mostly wait. No stream starts
// until all brokers are set up, because that burst of processes starves the brokers that run in this one.
func testConnectors(t *testing.T, connectors map[string]connector) {
	var cases, brokers sync.WaitGroup
	brokers.Add(len(connectors))
	for name, c := range connectors {
		start, started := c.start, sync.OnceFunc(brokers.Done)
		c.start = func(t testing.TB) *services.Server {
			broker := start(t)
			started()
			brokers.Wait()
			return broker
		}
		cases.Go(func() {
			defer started() // the case may fail, or not match -run
			t.Run(name, c.test)
		})
	}
	cases.Wait()
}

// test sends numbered messages over HTTP to a writer stream, through the broker to a reader stream,
// and over HTTP back to the test.
func (c connector) test(t *testing.T) {
	n, broker := newNode(t), c.start(t)
	source, sink := &source{address: "127.0.0.1:" + services.Port(t)}, &sink{ids: map[string]int{}}
	receiver := httptest.NewServer(sink)
	t.Cleanup(receiver.Close)
	start := func(input, output string) *observed {
		return n.observe(strings.ReplaceAll("input:\n  "+input+"\noutput:\n  "+output, "ADDRESS", broker.Address))
	}
	startWriter := func() *observed { return start(`http_server: {address: "`+source.address+`", path: /}`, c.output) }
	startReader := func() *observed { return start(c.input, `http_client: {url: "`+receiver.URL+`", timeout: 10m}`) }

	broker.Stop()
	writer, reader := startWriter(), startReader()
	if c.eager {
		n.ended(writer)
		if f := writer.Err(); f == nil || f.Class != hubv1.ClassTransient || !strings.Contains(f.Message, "connection refused") {
			t.Errorf("failure without a broker = %+v", f)
		}
		writer = nil
	}
	outage := func(name string) {
		streams := map[string]*observed{"output": writer, "input": reader}
		maps.DeleteFunc(streams, func(_ string, s *observed) bool { return s == nil })
		broker.Stop()
		stopped, recoveries := time.Now(), map[string]int{}
		for path, s := range streams {
			p := s.problem()
			t.Logf("%s: after %s: %s: %s", name, time.Since(stopped).Round(time.Second), p.Code, p.Message)
			if h := s.component(path); !strings.HasPrefix(p.Message, path+" (") || h.Healthy || h.LastError == "" {
				t.Errorf("%s: problem = %+v, component = %+v", name, p, h)
			}
			_, recoveries[path] = s.health()
		}
		for path, s := range streams {
			wait.Until(t, path+" is disconnected", func() (hubv1.ComponentHealth, bool) {
				h := s.component(path)
				return h, h.Connected != nil && !*h.Connected && h.Errors > 0
			})
		}
		for path, s := range streams {
			if _, now := s.health(); now != recoveries[path] {
				t.Errorf("%s: the problem of the %s cleared during the outage", name, path)
			}
		}
		broker.Start()
		started := time.Now()
		for _, s := range streams {
			s.recovered()
		}
		t.Logf("%s: recovered after %s", name, time.Since(started).Round(time.Second))
	}
	outage("outage at the start")
	if c.eager {
		writer = startWriter()
	}
	if c.finite {
		n.ended(reader)
		reader = nil
	} else {
		n.ready(reader)
	}
	n.ready(writer)
	outage("idle outage")

	stopSending := source.send(t)
	source.awaitMore(t)
	n.kill(writer.Run)
	writer = startWriter()
	source.awaitMore(t)
	outage("busy outage")
	source.awaitMore(t)
	stopSending()
	if h, _ := writer.health(); !h.Delivered {
		t.Errorf("health of the writer = %+v", h)
	}
	if c.lossy {
		return
	}

	// Kill the reader while it has messages that it cannot deliver.
	sink.blocked.Store(true)
	stopSending = source.send(t)
	source.awaitMore(t)
	sent := stopSending()
	if c.finite {
		reader = startReader()
	}
	wait.Until(t, "messages are in flight", func() (int64, bool) { return sink.held.Load(), sink.held.Load() > 0 })
	n.kill(reader.Run)
	sink.blocked.Store(false)
	reader = startReader()
	wait.NoError(t, "every message arrives", func() error { return sink.hasAll(sent) })
	if c.finite {
		n.ended(reader)
		if m := reader.Metrics(); reader.Err() != nil || m.OutputMessages < sent {
			t.Errorf("failure = %+v, metrics = %+v, sent %d", reader.Err(), m, sent)
		}
	}
	t.Logf("%d messages arrived", sent)
}

// source posts numbered messages, each until it is acknowledged.
type source struct {
	address            string
	last, acknowledged atomic.Int64
}

// send starts to post messages. stop waits until all are acknowledged and returns their total number.
func (s *source) send(t *testing.T) (stop func() int64) {
	ctx, cancel := context.WithCancel(t.Context())
	var senders sync.WaitGroup
	t.Cleanup(senders.Wait)
	var active atomic.Int64
	for range 4 {
		active.Add(1)
		senders.Go(func() {
			defer active.Add(-1)
			pace := time.NewTicker(50 * time.Millisecond)
			defer pace.Stop()
			for ctx.Err() == nil {
				for id := s.last.Add(1); t.Context().Err() == nil; {
					if <-pace.C; s.post(t, id) {
						s.acknowledged.Add(1)
						break
					}
				}
			}
		})
	}
	return func() int64 {
		cancel()
		wait.Until(t, "the last messages are acknowledged", func() (int64, bool) { return active.Load(), active.Load() == 0 })
		return s.last.Load()
	}
}

func (s *source) post(t *testing.T, id int64) bool {
	response, err := apitest.Client{T: t, URL: "http://" + s.address}.TryOpen(t.Context(), http.MethodPost, "/", apitest.Object{"id": id})
	if err != nil {
		return false
	}
	response.Body.Close()
	return response.StatusCode == http.StatusOK
}

func (s *source) awaitMore(t *testing.T) {
	t.Helper()
	enough := s.acknowledged.Load() + 50
	wait.Until(t, "messages are acknowledged", func() (int64, bool) { return s.acknowledged.Load(), s.acknowledged.Load() >= enough })
}

// sink records numbered messages. While it is blocked, it holds requests without recording them.
type sink struct {
	blocked atomic.Bool
	held    atomic.Int64

	mu  sync.Mutex
	ids map[string]int
}

func (s *sink) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var message struct{ ID json.Number } // MySQL returns a string
	if err := json.NewDecoder(r.Body).Decode(&message); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	if s.blocked.Load() {
		s.held.Add(1)
		<-r.Context().Done()
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ids[message.ID.String()]++
}

func (s *sink) hasAll(sent int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var missing []int64
	for id := int64(1); id <= sent; id++ {
		if s.ids[fmt.Sprint(id)] == 0 {
			missing = append(missing, id)
		}
	}
	if len(missing) > 0 {
		return fmt.Errorf("%d of %d messages are missing: %v", len(missing), sent, missing)
	}
	return nil
}
