package events

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/testkit/wait"
)

// newUsersFixture publishes one change, and accepts any token as the name of a user.
func newUsersFixture(t *testing.T) *fixture {
	t.Helper()
	f := newFixture(t)
	f.config.Embedded.Authenticate = func(_ context.Context, token string) (Caller, error) {
		return Caller{Name: token, Admin: token == "admin"}, nil
	}
	f.touch("tenant", "a")
	f.start()
	f.follow(f.connect())
	return f
}

func (f *fixture) as(user string) jetstream.JetStream {
	f.t.Helper()
	js, err := jetstream.New(f.connect(nats.Token(user)))
	if err != nil {
		f.t.Fatal(err)
	}
	return js
}

func (f *fixture) dial() net.Conn {
	f.t.Helper()
	conn, err := net.Dial("tcp", f.service.Address())
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(wait.Timeout))
	return conn
}

// raw sends protocol text as a user, and returns what arrives until the server has processed it or
// closed the connection.
func (f *fixture) raw(user, text string) string {
	f.t.Helper()
	conn := f.dial()
	defer conn.Close()
	fmt.Fprintf(conn, "CONNECT {\"auth_token\":%q,\"headers\":true,\"no_responders\":true}\r\n%sPING\r\n", user, text)
	var got strings.Builder
	for lines := bufio.NewScanner(conn); lines.Scan() && lines.Text() != "PONG"; {
		fmt.Fprintln(&got, lines.Text())
	}
	return got.String()
}

func pub(subject, reply, data string) string {
	return fmt.Sprintf("PUB %s %s %d\r\n%s\r\n", subject, reply, len(data), data)
}

// A response that overtook the subscription to its inbox would be lost.
func TestAPIResponsesAreOrderedWithTheConnection(t *testing.T) {
	f := newUsersFixture(t)
	for i := range 50 {
		// The gateway itself refuses this request, so its response is as early as any can be.
		got := f.raw(fmt.Sprint("user-", i), "SUB _INBOX.r 1\r\n"+pub("$JS.API.CONSUMER.CREATE.freehold", "_INBOX.r", "{"))
		if !strings.Contains(got, "invalid consumer") {
			t.Fatalf("connection %d received %q before its PONG", i, got)
		}
	}
}

func TestSubscribersCannotWriteEvents(t *testing.T) {
	f := newUsersFixture(t)
	const forged = "freehold.tenant._.forged"
	if _, err := f.as("eve").CreateConsumer(t.Context(), meta.EventStream, jetstream.ConsumerConfig{Durable: "c"}); err != nil {
		t.Fatal(err)
	}
	live, err := f.connect().SubscribeSync("freehold.>")
	if err != nil {
		t.Fatal(err)
	}
	const push = `{"stream_name":"freehold","config":{"deliver_subject":"_INBOX.a","DELIVER_SUBJECT":"` + forged + `"}}`
	attacks := [][2]string{
		{pub(forged, "", "{}"), "Permissions Violation"},
		{"pub\t$JS.API.INFO\t" + forged + "\t0\r\n\r\n", "Permissions Violation"},
		{"HPUB $JS.API.INFO " + forged + " 12 12\r\nNATS/1.0\r\n\r\n\r\n", "Permissions Violation"},
		{pub("$JS.API.INFO", "_INBOX.a@"+forged, ""), "Permissions Violation"},
		{"SUB _INBOX.r 1\r\n" + pub("$JS.API.CONSUMER.CREATE.freehold", "_INBOX.r", push), ""},
		{"SUB _INBOX.> 1\r\n", "Permissions Violation"},
		{"SUB _INBOX.*.* 1\r\n", "Permissions Violation"},
		{"SUB > 1\r\n", "Permissions Violation"},
		{"SUB $JS.API.> 1\r\n", "Permissions Violation"},
		{"PUB $JS.API.INFO _INBOX.a 100000\r\n", "Maximum Payload"},
		{"PUB $JS.API.INFO _INBOX.a -1\r\n", "Unknown Protocol"},
		{"PUB\r\n", "Unknown Protocol"},
		{"CONNECT {}\r\n", "Unknown Protocol"},
		{"RMSG $G " + forged + " 0\r\n\r\n", "Unknown Protocol"},
	}
	trace := "NATS/1.0\r\nNats-Trace-Dest: " + forged + "\r\n\r\n"
	for subject, data := range map[string]string{
		"$JS.API.INFO": "", "$JS.API.STREAM.INFO.freehold": "", "$JS.API.CONSUMER.NAMES.freehold": "",
		"$JS.API.DIRECT.GET.freehold": `{"seq":1}`, "$JS.API.CONSUMER.MSG.NEXT.freehold.c": "1",
		"$JS.ACK.freehold.c.1.1.1.1.0": "+NXT", "$JS.FC.freehold.c.x": "",
	} {
		attacks = append(attacks, [2]string{pub(subject, forged, data), "Permissions Violation"},
			[2]string{fmt.Sprintf("HPUB %s %d %d\r\n%s%s\r\n", subject, len(trace), len(trace+data), trace, data), ""})
	}
	for _, attack := range attacks {
		if got := f.raw("eve", attack[0]); !strings.Contains(got, attack[1]) {
			t.Errorf("%q: got %q, want %q", attack[0], got, attack[1])
		}
	}
	_, err = f.as("eve").CreatePushConsumer(t.Context(), meta.EventStream, jetstream.ConsumerConfig{DeliverSubject: "elsewhere"})
	if err == nil || !strings.Contains(err.Error(), "must be an inbox") {
		t.Errorf("push consumer: %v", err)
	}
	f.touch("tenant", "b")
	if m, err := live.NextMsg(wait.Timeout); err != nil || m.Subject != "freehold.tenant._.b" {
		t.Errorf("a subscriber received %+v, %v", m, err)
	}
	f.expectMatchesLog(f.follow(f.connect()))
}

// A pull that was accepted before its consumer had an owner would take the owner's deliveries.
func TestConsumersAreUnreachableWhileBeingCreated(t *testing.T) {
	f := newUsersFixture(t)
	// The server has this consumer, but the gateway has not seen it yet.
	if _, err := f.asPublisher().CreateConsumer(t.Context(), meta.EventStream, jetstream.ConsumerConfig{Durable: "c"}); err != nil {
		t.Fatal(err)
	}
	m, err := f.connect(nats.Token("eve")).Request("$JS.API.CONSUMER.MSG.NEXT.freehold.c", []byte("1"), wait.Timeout)
	if !errors.Is(err, nats.ErrNoResponders) {
		t.Errorf("the pull returned %+v, %v", m, err)
	}
}

func TestConsumersBelongToTheirUser(t *testing.T) {
	f := newUsersFixture(t)
	ctx, config := t.Context(), jetstream.ConsumerConfig{Durable: "c"}
	if _, err := f.as("ann").CreateConsumer(ctx, meta.EventStream, config); err != nil {
		t.Fatal(err)
	}
	f.stop()
	f.start()
	eve := f.as("eve")
	wait.NoError(t, "the publisher is running", f.lastError)
	config.Metadata = map[string]string{userKey: "eve"}
	_, errUpdate := eve.CreateOrUpdateConsumer(ctx, meta.EventStream, config)
	_, errInfo := eve.Consumer(ctx, meta.EventStream, "c")
	for _, err := range []error{errUpdate, errInfo, eve.DeleteConsumer(ctx, meta.EventStream, "c")} {
		if err == nil || !strings.Contains(err.Error(), "belongs to another user") {
			t.Errorf("got %v", err)
		}
	}
	for _, subject := range []string{"$JS.API.CONSUMER.MSG.NEXT.freehold.c", "$JS.ACK.freehold.c.1.1.1.1.0", "$JS.FC.freehold.c.x", "$JS.API.CONSUMER.PAUSE.freehold.c"} {
		if got := f.raw("eve", pub(subject, "_INBOX.a", "")); !strings.Contains(got, "Permissions Violation") {
			t.Errorf("%s: %q", subject, got)
		}
	}
	m, err := eve.Conn().Request("$JS.API.CONSUMER.CREATE.freehold", []byte(`{"stream_name":"freehold","config":{"name":"c"}}`), wait.Timeout)
	if err != nil || !strings.Contains(string(m.Data), "belongs to another user") {
		t.Errorf("name only in the body: %+v, %v", m, err)
	}
	for user, want := range map[string]int{"ann": 1, "eve": 0} {
		s, err := f.as(user).Stream(ctx, meta.EventStream)
		if err != nil {
			t.Fatal(err)
		}
		list, n := s.ListConsumers(ctx), 0
		for range list.Info() {
			n++
		}
		if n != want || list.Err() != nil {
			t.Errorf("%s lists %d consumers, %v", user, n, list.Err())
		}
	}
	c, err := f.as("ann").Consumer(ctx, meta.EventStream, "c")
	if err != nil {
		t.Fatal(err)
	}
	next, err := c.Next(jetstream.FetchMaxWait(wait.Timeout))
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(next.DoubleAck(ctx), f.as("admin").DeleteConsumer(ctx, meta.EventStream, "c")); err != nil {
		t.Error(err)
	}
}

func TestPushConsumerAndDirectGet(t *testing.T) {
	f := newUsersFixture(t)
	ann := f.as("ann")
	legacy, err := ann.Conn().JetStream()
	if err != nil {
		t.Fatal(err)
	}
	for _, option := range []nats.SubOpt{nats.OrderedConsumer(), nats.Durable("push")} {
		sub, err := legacy.SubscribeSync("freehold.tenant.>", option)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := sub.NextMsg(wait.Timeout); err != nil {
			t.Error(err)
		}
	}
	s, err := ann.Stream(t.Context(), meta.EventStream)
	if err != nil {
		t.Fatal(err)
	}
	_, errSeq := s.GetMsg(t.Context(), 1)
	_, errLast := s.GetLastMsgForSubject(t.Context(), "freehold.tenant._.a")
	if err := errors.Join(errSeq, errLast); err != nil {
		t.Error(err)
	}
	if got := string(singleMessage([]byte(`{"seq":1,"batch":100000,"multi_last":[">"]}`))); got != `{"seq":1}` {
		t.Errorf("a batch request became %s", got)
	}
}

func TestSubscriberLimits(t *testing.T) {
	f := newUsersFixture(t)
	eve := f.as("eve")
	create := func(js jetstream.JetStream, config jetstream.ConsumerConfig) error {
		config.MemoryStorage, config.InactiveThreshold = true, time.Hour
		_, err := js.CreateOrUpdateConsumer(t.Context(), meta.EventStream, config)
		return err
	}
	c, err := eve.CreateConsumer(t.Context(), meta.EventStream, jetstream.ConsumerConfig{Name: "c1", MaxAckPending: -1, MemoryStorage: true})
	if err != nil || c.CachedInfo().Config.MaxAckPending != maxAckPending {
		t.Errorf("unlimited pending acknowledgments: %+v, %v", c, err)
	}
	for i := range maxUserConsumers + 1 {
		if err := create(eve, jetstream.ConsumerConfig{Name: fmt.Sprint("c", i)}); (err == nil) != (i < maxUserConsumers) {
			t.Fatalf("consumer %d: %v", i, err)
		}
	}
	if err := create(eve, jetstream.ConsumerConfig{Name: "c0", Description: "updated"}); err != nil {
		t.Errorf("update at the limit: %v", err)
	}
	bob := f.as("bob")
	for i := range maxUserPushConsumers + 1 {
		c, err := bob.CreatePushConsumer(t.Context(), meta.EventStream, jetstream.ConsumerConfig{DeliverSubject: nats.NewInbox(), InactiveThreshold: time.Hour})
		if (err == nil) != (i < maxUserPushConsumers) || err == nil && c.CachedInfo().Config.RateLimit != maxPushRate {
			t.Fatalf("push consumer %d: %+v, %v", i, c, err)
		}
	}
	for pull, want := range map[string]int{"": 1, " 7": 7, "1000000": maxBatch, `{"batch":-1}`: 1, `{"batch":1000000,"no_wait":true}`: maxBatch} {
		if data, batch := limitPull([]byte(pull)); batch != want || !strings.Contains(string(data), fmt.Sprint(`"batch":`, want)) {
			t.Errorf("pull request %q became %s", pull, data)
		}
	}
	var subscriptions strings.Builder
	for i := range maxSubscriptions + 1 {
		fmt.Fprintf(&subscriptions, "SUB freehold.> %d\r\n", i)
	}
	if got := f.raw("bob", subscriptions.String()); !strings.Contains(got, "maximum subscriptions exceeded") {
		t.Errorf("too many subscriptions: %q", got)
	}
	for range maxUserConnections - 1 {
		f.as("eve")
	}
	if got := f.raw("eve", ""); !strings.Contains(got, string(errTooMany)) {
		t.Errorf("too many connections: %q", got)
	}
	start, oldest := time.Now(), f.dial()
	for range maxHandshakes {
		f.dial()
	}
	if _, err := io.ReadAll(oldest); err != nil || time.Since(start) >= ioTimeout {
		t.Errorf("the oldest unauthenticated connection was not evicted before its timeout: %v", err)
	}
	if err := create(f.as("ann"), jetstream.ConsumerConfig{}); err != nil {
		t.Errorf("another user: %v", err)
	}
}

func TestGatewayRequiresTLS(t *testing.T) {
	f := newUsersFixture(t)
	cert, err := pki.SelfSignedServingCert(f.dir, []string{"127.0.0.1"}, slog.New(slog.DiscardHandler), time.Now)
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	stop, err := serveClients(t.Context(), f.service.embedded.running(), l, cert.Config(), onlyToken)
	if err != nil {
		t.Fatal(err)
	}
	defer stop()
	nc, err := nats.Connect("tls://"+l.Addr().String(), nats.Token(validToken), nats.Secure(&tls.Config{InsecureSkipVerify: true}), nats.Timeout(wait.Timeout))
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	f.expectMatchesLog(f.follow(nc))

	plain, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer plain.Close()
	token, _ := json.Marshal(validToken)
	fmt.Fprintf(plain, "CONNECT {\"auth_token\":%s}\r\nPING\r\n", token)
	plain.SetDeadline(time.Now().Add(wait.Timeout))
	if got, _ := io.ReadAll(plain); strings.Contains(string(got), "PONG") {
		t.Errorf("served without TLS: %q", got)
	}
}

func TestClientTimersAreLimited(t *testing.T) {
	for pull, want := range map[string]time.Duration{
		`{"expires":18000000000,"idle_heartbeat":1}`:            minInterval,
		`{"expires":18000000000,"idle_heartbeat":1,"batch":""}`: minInterval,
		`{"expires":900000000,"idle_heartbeat":1}`:              0,
		`{"expires":18000000000,"idle_heartbeat":5000000000}`:   5 * time.Second,
		`{"expires":18000000000}`:                               0,
	} {
		var got server.JSApiConsumerGetNextRequest
		if data, _ := limitPull([]byte(pull)); json.Unmarshal(data, &got) != nil || got.Heartbeat != want {
			t.Errorf("pull request %s became %s", pull, data)
		}
	}
	f := newUsersFixture(t)
	eve := f.as("eve")
	for _, config := range []jetstream.ConsumerConfig{
		{Durable: "a", AckWait: 1},
		{Durable: "b", BackOff: []time.Duration{0, 1}, MaxWaiting: 512},
	} {
		c, err := eve.CreateConsumer(t.Context(), meta.EventStream, config)
		if err != nil {
			t.Fatal(err)
		}
		if got := c.CachedInfo().Config; got.AckWait != minInterval || got.MaxWaiting != maxWaiting {
			t.Errorf("got %+v", got)
		}
	}
}

func TestStrangerCannotEvictOtherHandshakes(t *testing.T) {
	f := newUsersFixture(t)
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	conn, err := dialer.DialContext(t.Context(), "tcp", f.service.Address())
	if err != nil {
		t.Skipf("no second loopback address: %v", err)
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(wait.Timeout))
	oldest := f.dial()
	for range maxHandshakes {
		f.dial()
	}
	io.ReadAll(oldest) // until it is evicted
	fmt.Fprint(conn, "CONNECT {\"auth_token\":\"ann\"}\r\nPING\r\n")
	for lines := bufio.NewScanner(conn); lines.Text() != "PONG"; {
		if !lines.Scan() {
			t.Fatalf("the client was disconnected: %v", lines.Err())
		}
	}
}
