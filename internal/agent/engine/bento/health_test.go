package bento

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/agent/secrets"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// A script is a list of events, durations to wait, and the expected state: "ok", "handled",
// "abandoned" or the code of the problem. A Kafka event is a failure or a response, and its broker.
func TestComponentHealth(t *testing.T) {
	const (
		input    = "input: {label: x, redis_list: {}}"
		kafka    = "input: {label: x, kafka_franz: {}}"
		plain    = "{label: x, http_client: {}}"
		output   = "output: " + plain
		fallback = "output: {fallback: [" + plain + ", {file: {}}]}"
		dropOn   = "output: {drop_on: {error: true, output: " + plain + "}}"
	)
	for name, c := range map[string]struct{ config, script string }{
		"idle":                       {output, "up 1h ok"},
		"connecting takes too long":  {input, "9s ok 2s disconnected up 3s ok"},
		"reconnect loop":             {input, "refused disconnected up 1s disconnected lost refused disconnected up 1s disconnected 2s ok"},
		"wrong SQL password":         {"output: {label: x, sql_insert: {}}", "up write lost silent ok silent silent disconnected up sent ok"},
		"quick reconnect":            {input, "up error lost ok up 5s ok"},
		"a message clears at once":   {output, "up write fail component_failing write sent ok"},
		"failing writes":             {output, "up write fail component_failing 20s write component_failing fail 20s component_failing"},
		"an old failure expires":     {output, "up write fail 29s component_failing 4s ok"},
		"one failed read":            {input, "up unreadable ok 1m unreadable ok"},
		"failing reads":              {input, "up unreadable 3s unreadable component_failing received ok"},
		"Kafka recovers while idle":  {kafka, "up eof:1 3s eof:1 component_failing Fetch:1 3s ok"},
		"two short Kafka outages":    {kafka, "up eof:1 Metadata:1 5s eof:1 ok"},
		"one bad Kafka seed":         {kafka, "up dial:seed_0 Metadata:seed_1 5s dial:seed_0 ok"},
		"wrong advertised address":   {kafka, "up dial:1 Metadata:seed_0 3s dial:1 component_failing"},
		"Kafka requires SASL":        {kafka, "up eof:1 ApiVersions:1 3s eof:1 component_failing"},
		"Kafka responds with errors": {kafka, "up error dial:seed_0 Fetch:1 3s error component_failing"},
		"silent outage":              {input, "up unreachable disconnected 1h disconnected reachable 3s ok"},
		"outage explains failures":   {output, "up write fail unreachable disconnected reachable 3s ok"},
		"traffic outweighs a probe":  {output, "up write sent unreachable ok"},
		"buffered writes":            {"output: {label: x, nats: {}}", "up write sent unreachable disconnected write sent disconnected"},
		"long NATS outage":           {"input: {label: x, nats: {}}", "up unreachable 90s unreachable disconnected 15s abandoned"},
		"NATS down at the start":     {"input: {label: x, nats: {}}", "refused unreachable 1h disconnected"},
		"an input that has ended":    {input, "up end unreachable ok"},
		"stalled write":              {output, "up write 9s ok 2s component_failing 1h component_failing sent ok"},
		"slow but steady writes":     {output, "up write write 8s sent 8s ok"},
		"long timeout":               {"output: {label: x, http_client: {timeout: 1m}}", "up write 59s ok 2s component_failing"},
		"rate limit":                 {"output: {label: x, http_client: {rate_limit: r}}", "up write 1h ok"},
		"reject":                     {"output: {label: x, reject: no}", "up write reject 1m ok"},
		"fallback for a bad message": {fallback, "up write fail handled write sent ok"},
		"fallback for all messages":  {fallback, "up write fail write fail write fail component_failing"},
		"fallback for an outage":     {fallback, "up unreachable disconnected"},
		"last fallback":              {"output: {fallback: [{file: {}}, " + plain + "]}", "up write fail component_failing"},
		"fallback to drop":           {"output: {fallback: [" + plain + ", {drop: {}}]}", "up write fail write fail write fail handled"},
		"drop_on error":              {dropOn, "up write fail handled unreachable handled"},
		"drop_on error, but blocked": {dropOn, "refused disconnected up write 11s component_failing"},
		"drop_on back pressure":      {"output: {drop_on: {back_pressure: 1s, output: " + plain + "}}", "refused handled up write fail component_failing"},
		"drop_on this error":         {"output: {drop_on: {error_patterns: ['40.'], output: " + plain + "}}", "up write fail handled"},
		"drop_on another error":      {"output: {drop_on: {error_patterns: ['50.'], output: " + plain + "}}", "up write fail component_failing"},
		"drop_on around retry":       {"output: {drop_on: {error: true, output: {retry: {output: " + plain + "}}}}", "up write fail component_failing"},
		"drop_on around a resource":  {"output: {drop_on: {error: true, output: {resource: x}}}\noutput_resources: [" + plain + "]", "up write fail handled"},
	} {
		t.Run(name, func(t *testing.T) { bubble.Test(t, func(t *testing.T) { play(t, c.config, c.script) }) })
	}
}

func play(t *testing.T, config, script string) {
	topology, _ := describe(config)
	c := &component{description: topology.endpoints["x"], connectingSince: time.Now()}
	events := map[string]func(){
		"up":   func() { c.count("connection_up", 1) },
		"lost": func() { c.count("connection_lost", 1) },
		"refused": func() {
			c.log(slog.LevelError, "Failed to connect to x: refused")
			c.count("connection_failed", 1)
		},
		"silent":      func() { c.count("error", 1) },
		"received":    func() { c.count("received", 1) },
		"sent":        func() { c.count("sent", 1) },
		"write":       func() { c.log(slog.LevelDebug, "Attempting to write 1 messages to 'x'.") },
		"fail":        func() { c.log(slog.LevelError, "Failed to send message to x: 401") },
		"reject":      func() { c.log(slog.LevelDebug, "Rejecting message: no") },
		"unreadable":  func() { c.log(slog.LevelError, "Failed to read message: bad") },
		"error":       func() { c.log(slog.LevelError, "Connection lost") },
		"end":         func() { c.log(slog.LevelDebug, "Waiting for pending acks to resolve before shutting down.") },
		"unreachable": func() { c.probed(errors.New("refused")) },
		"reachable":   func() { c.probed(nil) },
	}
	steps := strings.Fields(script)
	for i, step := range steps {
		if d, err := time.ParseDuration(step); err == nil {
			<-time.After(d)
			continue
		}
		if event, ok := events[step]; ok {
			event()
			continue
		}
		if event, broker, ok := strings.Cut(step, ":"); ok {
			switch event {
			case "dial":
				c.logKafka(slog.LevelWarn, "unable to open connection to broker: refused", broker, true)
			case "eof":
				c.logKafka(slog.LevelDebug, "read from broker errored, killing connection: EOF", broker, true)
			default:
				c.logKafka(slog.LevelDebug, "read "+event+" v1", broker, false)
			}
			continue
		}
		h, f := c.health()
		got := f.code
		if c.abandoned() != nil {
			got = "abandoned"
		} else if f.handled {
			got = "handled"
		} else if got == "" {
			got = "ok"
		}
		if got != step || h.Healthy != (step == "ok") || !h.Healthy && (h.LastError == "" || f.cause == "") {
			t.Fatalf("after %v: %s (%+v), want %s", steps[:i], got, h, step)
		}
	}
}

func TestAddresses(t *testing.T) {
	for config, want := range map[string]string{
		`kafka: {addresses: ["a:1, b:2", "[::1]:3"]}`:                                "a:1 b:2 [::1]:3",
		`kafka_franz: {seed_brokers: [a]}`:                                           "a:9092",
		`nats: {urls: ["nats://u:p@ss@a"]}`:                                          "a:4222",
		`http_client: {url: 'https://localhost/${! json("a,b:1") }'}`:                "localhost:443",
		`http_client: {url: 'http://a${! meta("host") }/'}`:                          "",
		`http_client: {url: 'http://a:${! meta("port") }/'}`:                         "",
		`http_client: {url: "http://a/", proxy_url: "http://b"}`:                     "",
		`http_server: {address: "a:1"}`:                                              "",
		`aws_s3: {bucket: b}`:                                                        "",
		`sql_raw: {driver: postgres, dsn: "postgres://u:p@a/db"}`:                    "a:5432",
		`sql_raw: {driver: postgres, dsn: "postgres://a/db?port=1"}`:                 "",
		`sql_raw: {driver: postgres, dsn: "host=a port = 1 password='x host=leak'"}`: "a:1",
		`sql_raw: {driver: postgres, dsn: "host=/run"}`:                              "/run/.s.PGSQL.5432",
		`sql_raw: {driver: mysql, dsn: "u:p/@tcp(a)/db?x=1"}`:                        "a:3306",
		`sql_raw: {driver: sqlite, dsn: "file:1"}`:                                   "",
	} {
		topology, _ := describe("output: {" + config + "}")
		if got := strings.Join(topology.endpoints["output"].target.addresses, " "); got != want {
			t.Errorf("%s: %q, want %q", config, got, want)
		}
	}
}

func TestProberDialsOnlyWithoutAConnection(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	p := prober{addresses: []string{listener.Addr().String()}}
	limitDials := prober{addresses: p.addresses, limitDials: true}
	if err := errors.Join(p.check(t.Context()), limitDials.check(t.Context())); err != nil {
		t.Fatal(err)
	}
	client, err := net.Dial("tcp", p.addresses[0])
	if err != nil {
		t.Fatal(err)
	}
	for range 3 {
		accepted, err := listener.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer accepted.Close()
	}
	listener.Close()
	if err := p.check(t.Context()); err != nil {
		t.Errorf("dialed despite a connection: %v", err)
	}
	client.Close()
	if err := p.check(t.Context()); err == nil {
		t.Error("a stopped server is reachable")
	}
	if err := limitDials.check(t.Context()); err != nil {
		t.Errorf("a limitDials prober dialed twice: %v", err)
	}
}

func TestStatusIsBounded(t *testing.T) {
	var s status
	for i := range 1000 {
		s.Components = append(s.Components, hubv1.ComponentHealth{Path: fmt.Sprint("p.", i), Kind: kindProcessor, Healthy: true})
	}
	s.Components[900].Errors = 1
	s.Components[950].Kind = kindInput
	s.Components[999] = hubv1.ComponentHealth{Path: "broken", Kind: kindOutput}
	line := string(s.encode())
	if len(line) >= supervise.MaxLine || !strings.Contains(line, "broken") || !strings.Contains(line, "p.900") || !strings.Contains(line, "p.950") {
		t.Errorf("%d bytes: %s", len(line), line)
	}
}

func TestErrorTextIsRedactedBeforeItIsShortened(t *testing.T) {
	var r secrets.Redactor
	secret := strings.Repeat("s3cret", 100)
	r.Add(secret)
	m := monitor{redact: r.Redact}
	got := m.ErrorText("start " + secret + strings.Repeat("é", 1000) + " cause")
	if len(got) > maxErrorText || strings.Contains(got, "s3c") || !strings.HasSuffix(got, "cause") {
		t.Errorf("text = %q", got)
	}
}

func TestNoLoginWithCloudCredentials(t *testing.T) {
	for fields, want := range map[string]bool{
		"azure: {entra_enabled: false}": true,
		"azure: {entra_enabled: true}":  false,
		"iam_enabled: true":             false,
		"secret_name: db":               false,
	} {
		conf, lints := parse("driver: postgres\ndsn: postgres://u@db/d\n" + fields)
		if len(lints) > 0 {
			t.Fatal(lints)
		}
		if got := loginOf("sql_raw", conf) != nil; got != want {
			t.Errorf("%s: logs in = %t, want %t", fields, got, want)
		}
	}
}

func TestProberRetriesALoginUntilItSucceeds(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	other, err := net.Dial("tcp", listener.Addr().String()) // the connection of another component
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	p := prober{addresses: []string{listener.Addr().String()}}
	refused := errors.New("wrong password")
	for i, step := range []struct{ login, want error }{
		{login: errors.New("too many clients")},
		{login: refused, want: refused},
		{login: refused, want: refused},
		{login: nil},
		{login: refused}, // not attempted
	} {
		p.login = func(context.Context) error { return step.login }
		if err := p.check(t.Context()); !errors.Is(err, step.want) {
			t.Fatalf("check %d = %v, want %v", i, err, step.want)
		}
	}
}
