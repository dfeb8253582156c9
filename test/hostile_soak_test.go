//go:build integration && soak

//soak:part server-faults

package test

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cenkalti/backoff/v7"
	"github.com/nats-io/nats.go"
	"github.com/prometheus/procfs"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// memoryTargetMiB is the goal for the server's anonymous memory under attack. Peaks vary with the
// garbage collector, so the test fails only at twice as much.
const memoryTargetMiB = 300

// attack is one kind of hostile input, sent by the given number of concurrent clients.
type attack struct {
	name    string
	clients int
	send    func() error
}

// TestServerSurvivesHostileInput sends all attacks at once while a normal client keeps working. Most
// of them come from that client's own address.
func TestServerSurvivesHostileInput(t *testing.T) {
	sim := startSim(t, 1)
	p := startServer(t, t.TempDir())
	p.register(t, sim.Addresses)
	p.create(t, "prod", 1, 0)
	p.untilActive(t, "prod", 1)
	viewer, editor := p.newUser(t, "view"), p.newUser(t, "edit")
	for i := range 40 {
		editor.want(http.StatusCreated, "POST", "/api/v1/tenants", fmt.Sprintf(
			`{"metadata":{"name":"large-%d","annotations":{"a":%q}},"spec":{"kubernetesVersion":"1.35.0"}}`, i, strings.Repeat("x", 250<<10)))
	}

	stopSampling := sampleMemory(t, p.PID())
	var attackers sync.WaitGroup
	for _, a := range slices.Concat(anonymousAttacks(t, p), viewerAttacks(viewer), editorAttacks(editor), nodeAttacks(t, p), natsAttacks(t, viewer)) {
		var report sync.Once
		for range a.clients {
			attackers.Go(func() {
				if err := a.send(); err != nil {
					report.Do(func() { t.Errorf("%s: %.500v", a.name, err) })
				}
			})
		}
	}
	over := make(chan struct{})
	go func() {
		attackers.Wait()
		close(over)
	}()
	defer func() { <-over }()

	// Until it has logged in, only its address tells a client from the attackers.
	elsewhere := p.from(t, "127.0.0.2")
	var rounds []time.Duration
	for running := true; running; {
		select {
		case <-over:
			running = false
		default:
		}
		start := time.Now()
		p.token = elsewhere.want(http.StatusOK, "POST", "/api/v1/auth/login", credentials("admin", proctest.AdminPassword)).str("token")
		p.doNormalWork(t, len(rounds))
		rounds = append(rounds, time.Since(start).Round(time.Millisecond))
	}
	alone, withChildren := stopSampling()
	slices.Sort(rounds)
	t.Logf("peak anonymous memory: %d MiB, or %d MiB with child processes (target: %d MiB)", alone, withChildren, memoryTargetMiB)
	t.Logf("the normal client finished %d rounds: median %s, slowest %s", len(rounds), rounds[len(rounds)/2], rounds[len(rounds)-1])
	if withChildren > 2*memoryTargetMiB {
		t.Errorf("the server used %d MiB", withChildren)
	}
	if status := p.want(http.StatusOK, "GET", "/api/v1/status", ""); status.str("status") != "ok" {
		t.Errorf("status after the attack: %s", status.json())
	}
	if strings.Contains(p.Output(), "component is unhealthy") {
		t.Error("a component became unhealthy during the attack")
	}
	p.untilActive(t, "prod", 1)
}

// doNormalWork uses each subsystem that is under attack once, without retries.
func (p *server) doNormalWork(t *testing.T, round int) {
	t.Helper()
	p.want(http.StatusCreated, "POST", "/api/v1/nodes", fmt.Sprintf(`{"node_id":"node-%d"}`, round))
	p.publish(t, "benthos", fmt.Sprintf("input: {generate: {mapping: root = %d}}\noutput: {drop: {}}", round))
	p.want(http.StatusOK, "GET", "/api/v1/machines", "")
	p.want(http.StatusCreated, "POST", dryRunPatchPath, patchBody("machine: {nodeLabels: {rack: a}}"))
}

// newUser creates a user who is named after their role, and returns a view of p with their session.
func (p *server) newUser(t *testing.T, role string) *server {
	p.want(http.StatusCreated, "POST", "/api/v1/users", fmt.Sprintf(`{"metadata":{"name":%q},"spec":{"role":%[1]q,"password":"secret"}}`, role))
	user := p.from(t, "127.0.0.1")
	user.token = p.want(http.StatusOK, "POST", "/api/v1/auth/login", credentials(role, "secret")).str("token")
	return user
}

func anonymousAttacks(t *testing.T, p *server) []attack {
	stranger := p.from(t, "127.0.0.3")
	const stalled = " HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{"
	return []attack{
		{"silent connection", 300, p.stallHTTP1("")},
		{"endless headers", 100, p.stallHTTP1("GET /healthz HTTP/1.1\r\n" + repeat(1200, "h%d:1\r\n"))},
		{"stalled login", 100, p.stallHTTP1("POST /api/v1/auth/login" + stalled)},
		{"stalled body of a GET", 20, p.stallHTTP1("GET /healthz" + stalled)},
		{"stalled body without a credential", 20, p.stallHTTP1("POST /api/v1/tenants" + stalled)},
		{"stalled state lock", 20, p.stallHTTP1("LOCK /api/v1/tenants/prod/state/lock" + stalled)},
		{"stalled HTTP/2 logins", 100, p.stallHTTP2("POST", "/api/v1/auth/login", "")},
		{"unread HTTP/2 responses", 40, p.stallHTTP2("GET", "/version", "")},
		{"password guessing", 60, stranger.expect("POST", "/api/v1/auth/login", credentials("admin", "guess"), 401)},
		{"enrollment guessing", 60, stranger.expect("POST", "/agent/v1/enroll", enrollment("node-0", "guess"), 401, 403)},
		{"readiness probes", 100, stranger.expect("GET", "/readyz", "", 200)},
	}
}

func viewerAttacks(p *server) []attack {
	validate := func(content string) func() error {
		return p.expect("POST", "/api/v1/config-versions/validate", object{"engine": "benthos", "content": content}.json(), 200)
	}
	mapping := func(text string) func() error {
		return validate("input: {generate: {mapping: '" + text + "'}}\noutput: {drop: {}}")
	}
	return []attack{
		{"deep mapping", 6, mapping("root = " + strings.Repeat("if ", 340_000) + "1")},
		{"slow mapping", 2, mapping("root = [" + strings.Repeat("1,", 120_000) + "1]")},
		{"config aliases", 3, validate("a: &a " + strings.Repeat("x", 120_000) + "\nb: [" + strings.Repeat("*a,", 40_000) + "]")},
		{"config of tiny nodes", 3, validate("a: [" + strings.Repeat("0,", 500_000) + "]")},
		{"status and metrics", 10, func() error {
			return errors.Join(p.expect("GET", "/api/v1/status", "", 200)(), p.expect("GET", "/metrics", "", 200)())
		}},
		{"large lists", 30, p.expect("GET", "/api/v1/tenants?limit=500", "", 200)},
		{"large histories", 10, p.expect("GET", "/api/v1/tenants/events", "", 200)},
		{"long selectors", 10, p.expect("GET", "/api/v1/tenants?labelSelector="+url.QueryEscape(repeat(600, "!k%d,")+"x"), "", 200)},
		{"unread lists", 1, p.stallHTTP2("GET", "/api/v1/tenants", p.token)},
		{"unread watches", 3, p.stallHTTP2("GET", "/api/v1/tenants/events?watch=true", p.token)},
		{"stalled uploads", 20, p.stallHTTP1("POST /api/v1/config-versions/validate HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + p.token +
			"\r\nContent-Length: 6000000\r\n\r\n" + strings.Repeat(" ", 5_000_000))},
	}
}

const dryRunPatchPath = "/api/v1/tenants/prod/patches?dryRun=true"

func patchBody(patch string) string {
	return object{"metadata": object{"name": "patch"}, "spec": object{"patch": patch}}.json()
}

func editorAttacks(p *server) []attack {
	patch := func(text string) func() error { return p.expect("POST", dryRunPatchPath, patchBody(text), 400) }
	aliases := "[&a " + strings.Repeat("x", 120_000) + strings.Repeat(",*a", 40_000) + "]"
	create := func(body string) func() error { return p.expect("POST", "/api/v1/tenants", body, 400) }
	return []attack{
		{"patch aliases", 6, patch("- {op: add, path: /machine/certSANs, value: " + aliases + "}")},
		{"patch that doubles", 6, patch(repeat(40, "- {op: copy, from: /machine/install, path: /machine/install/k%d}\n"))},
		{"largest accepted patch", 6, p.expect("POST", dryRunPatchPath, patchBody("machine: {certSANs: [a"+strings.Repeat(",a", 10_000)+"]}"), 201)},
		{"Helm value aliases", 6, create(object{"metadata": object{"name": "helm"}, "spec": object{"kubernetesVersion": "1.35.0",
			"plugins": object{"cni": object{"type": "cilium", "values": "a: " + aliases}}}}.json())},
		{"deep patch", 6, patch("machine: " + strings.Repeat("[", 100_000))},
		{"patch that copies a key", 6, patch("- {op: add, path: /machine/nodeAnnotations, value: {}}\n- {op: copy, from: /cluster/ca/key, path: /machine/nodeAnnotations/k}")},
		{"deep JSON", 6, create(strings.Repeat("[", 1_000_000))},
		{"wide JSON", 6, create(`{"spec":{"configPatches":[{}` + strings.Repeat(",{}", 340_000) + `]}}`)},
		{"deep merge patch", 6, p.expect("PATCH", "/api/v1/tenants/large-0", strings.Repeat(`{"a":`, 9000)+"1"+strings.Repeat("}", 9000), 400)},
	}
}

func nodeAttacks(t *testing.T, p *server) []attack {
	token := p.want(http.StatusCreated, "POST", "/api/v1/nodes", `{"node_id":"rogue"}`).str("enrollment_token")
	node := p.from(t, "127.0.0.1")
	node.token = p.want(http.StatusOK, "POST", "/agent/v1/enroll", enrollment("rogue", token)).str("session_token")
	return []attack{
		{"wide report", 4, node.expect("POST", "/agent/v1/reports", `{"streams":[{}`+strings.Repeat(",{}", 1_300_000)+"]}", 400, 422)},
	}
}

func natsAttacks(t *testing.T, p *server) []attack {
	address := wait.Until(t, "the NATS address is logged", func() ([]string, bool) {
		match := regexp.MustCompile(`NATS","address":"([^"]+)`).FindStringSubmatch(p.Output())
		return match, match != nil
	})[1]
	// Connect before the attack begins, so that the handshake does not compete with it.
	conn, err := nats.Connect(address, nats.Token(p.token), nats.ErrorHandler(func(*nats.Conn, *nats.Subscription, error) {}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(conn.Close)
	const forged = "freehold.tenant._.forged"
	return []attack{
		{"silent NATS connection", 100, func() error {
			conn, err := net.Dial("tcp", address)
			if err != nil {
				return err
			}
			defer conn.Close()
			_ = conn.SetDeadline(time.Now().Add(wait.Timeout))
			if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
				return err
			}
			return nil
		}},
		{"forged event", 1, func() error {
			if err := conn.PublishRequest("$JS.API.INFO", forged, nil); err != nil {
				return err
			}
			reply, err := conn.Request("$JS.API.DIRECT.GET.freehold."+forged, nil, wait.Timeout)
			if err == nil && reply.Header.Get("Status") != "404" {
				return fmt.Errorf("the stream has %s", reply.Data)
			}
			return err
		}},
	}
}

// repeat joins format for the numbers below n.
func repeat(n int, format string) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintf(&b, format, i)
	}
	return b.String()
}

// expect returns an attack that repeats a request until the server stops shedding it, and then
// requires one of the given status codes. An anonymous attack also ends when it is shed.
func (p *server) expect(method, path, body string, statuses ...int) func() error {
	try := func() (struct{}, error) {
		// With an empty Content-Type, each route assumes the one that it accepts.
		res, err := p.api().TryOpen(context.Background(), method, path, body, "Content-Type", "", "Authorization", "Bearer "+p.token)
		if err != nil {
			return struct{}{}, err
		}
		defer res.Body.Close()
		start, _ := io.ReadAll(io.LimitReader(res.Body, 500))
		_, _ = io.Copy(io.Discard, res.Body)
		err = fmt.Errorf("%s: %s", res.Status, start)
		switch shed := res.StatusCode == 429 || res.StatusCode == 503; {
		case slices.Contains(statuses, res.StatusCode), shed && p.token == "":
			err = nil
		case !shed:
			err = backoff.Permanent(err)
		}
		return struct{}{}, err
	}
	return func() error {
		_, err := backoff.Retry(context.Background(), try, backoff.WithBackOff(backoff.NewConstantBackOff(time.Second)), backoff.WithMaxElapsedTime(3*wait.Timeout))
		return err
	}
}

// stall opens a TLS connection and calls send. It returns an error unless the server then ends the
// exchange, which it may do at any point.
func (p *server) stall(protocol string, send func(net.Conn) error) func() error {
	return func() error {
		config := p.client.Transport.(*http.Transport).TLSClientConfig
		socket, err := net.Dial("tcp", strings.TrimPrefix(p.url, "https://"))
		if err != nil {
			return err
		}
		defer socket.Close()
		_ = socket.SetDeadline(time.Now().Add(3 * wait.Timeout))
		err = send(tls.Client(socket, &tls.Config{RootCAs: config.RootCAs, ServerName: "127.0.0.1", NextProtos: []string{protocol}}))
		if errors.Is(err, os.ErrDeadlineExceeded) {
			return errors.New("the server is still waiting")
		}
		return nil
	}
}

// stallHTTP1 returns an attack that sends the start of a request.
func (p *server) stallHTTP1(request string) func() error {
	return p.stall("http/1.1", func(c net.Conn) error {
		if _, err := io.WriteString(c, request); err != nil {
			return err
		}
		_, err := io.Copy(io.Discard, c)
		return err
	})
}

// stallHTTP2 returns an attack that opens 100 streams, and neither finishes the body of a POST nor
// lets the server send the body of a response.
func (p *server) stallHTTP2(method, path, token string) func() error {
	const streams = 100
	return p.stall("h2", func(c net.Conn) error {
		var out, block bytes.Buffer
		out.WriteString(http2.ClientPreface)
		f, encoder := http2.NewFramer(&out, c), hpack.NewEncoder(&block)
		_ = f.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize})
		for i := range uint32(streams) {
			block.Reset()
			for _, h := range [][2]string{{":method", method}, {":scheme", "https"}, {":authority", "x"}, {":path", path}, {"authorization", "Bearer " + token}} {
				_ = encoder.WriteField(hpack.HeaderField{Name: h[0], Value: h[1]})
			}
			_ = f.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*i + 1, BlockFragment: block.Bytes(), EndHeaders: true, EndStream: method == "GET"})
		}
		if _, err := out.WriteTo(c); err != nil {
			return err
		}
		// Waiting for every stream to hit the write timeout would take minutes.
		for {
			frame, err := f.ReadFrame()
			if _, reset := frame.(*http2.RSTStreamFrame); err != nil || reset && frame.Header().StreamID > streams {
				return err
			}
		}
	})
}

// sampleMemory measures the peak anonymous memory, in MiB, of a process alone and with its children.
func sampleMemory(t *testing.T, pid int) (stop func() (alone, withChildren uint64)) {
	var peak, peakTotal uint64
	quit, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		for tick := time.Tick(50 * time.Millisecond); ; <-tick {
			procs, _ := procfs.AllProcs()
			var own, children uint64
			for _, proc := range procs {
				if stat, _ := proc.Stat(); stat.PID != pid && stat.PPID != pid {
					continue
				}
				args, _ := proc.CmdLine()
				status, _ := proc.NewStatus() // zero for a process that has exited
				if proc.PID == pid {
					own = status.RssAnon
				} else if !slices.Contains(args, "server") { // a child shares its parent's memory until exec
					children += status.RssAnon
				}
			}
			peak, peakTotal = max(peak, own), max(peakTotal, own+children)
			select {
			case <-quit:
				return
			case <-t.Context().Done():
				return
			default:
			}
		}
	}()
	return func() (uint64, uint64) {
		close(quit)
		<-done
		return peak >> 20, peakTotal >> 20
	}
}
