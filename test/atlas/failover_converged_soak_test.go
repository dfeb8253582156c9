//go:build integration && soak

//soak:part failover

package atlas

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/netip"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// hyperconverged is a site whose hosts each also run a monitor, an OSD and a replica of the server. h1 has Ceph's manager
// and its leading monitor. Only PostgreSQL and the balancer are elsewhere.
type hyperconverged struct {
	site
	// database is the address at which the hosts reach PostgreSQL.
	database, rootKey, token string
	// replicas is keyed by host, and backends maps the same keys to addresses.
	replicas map[string]*proctest.Process
	backends *sync.Map
}

func startHyperconverged(t *testing.T) hyperconverged {
	t.Setenv("PATH", proctest.BinDir(t)+":"+os.Getenv("PATH"))
	db := services.Postgres(t)
	key := make([]byte, 32)
	rand.Read(key)
	h := hyperconverged{
		sandbox: newSandbox(t, t.TempDir()), database: db.Address, rootKey: base64.StdEncoding.EncodeToString(key),
		replicas: map[string]*proctest.Process{}, backends: &sync.Map{},
	}
	// The hosts need a server before they exist.
	const installer = "installer"
	h.startReplicaAt(installer, "127.0.0.1", nil)
	balancer := h.startBalancer()
	var session struct{ Token string }
	api := installation{sandbox: h.sandbox, http: balancer.Client()}
	h.must(api.call(balancer.URL, http.MethodPost, "/api/v1/auth/login", `{"username":"admin","password":"`+proctest.AdminPassword+`"}`, &session))
	h.token = session.Token
	t.Setenv("FREEHOLD_SERVER", balancer.URL)
	t.Setenv("FREEHOLD_TOKEN", h.token)
	var err error
	h.client, err = client.New(client.Config{Server: balancer.URL, Token: h.token})
	h.must(err)
	h.runHosts(balancer.Listener.Addr().String())
	h.serverAddress = h.lanAddress(1)
	h.database = h.forward(h.serverAddress, db.Address)

	var machines []cluster.Machine
	for _, host := range threeHosts {
		h.startReplica(host)
		machines = append(machines, cluster.Machine{Address: h.addressOf(host), Prefix: h.enter(host)})
	}
	h.stopReplica(installer)
	h.leader()
	h.cluster = h.startPool(cluster.Options{Machines: machines})
	h.createVM(small)
	return h
}

// run is like [sandbox.run].
func (h hyperconverged) run(name string, f func(hyperconverged)) {
	h.site.run(name, func(sub site) {
		h.site = sub
		f(h)
	})
}

func (h hyperconverged) addressOf(host string) netip.Addr {
	return netip.MustParseAddr(h.lanAddress(11 + slices.Index(threeHosts, host)))
}

// enter returns the prefix of a command that runs on a host.
func (h hyperconverged) enter(host string) []string {
	return []string{"nsenter", "--net=/run/netns/" + h.namespace(host)}
}

func (h hyperconverged) startReplica(host string) {
	h.startReplicaAt(host, h.addressOf(host).String(), h.enter(host))
}

func (h hyperconverged) startReplicaAt(name, ip string, prefix []string) {
	server := proctest.ServerCommand(h, filepath.Join(h.dir, "replica-"+name),
		"--listen", ip+":0", "--peer-listen", ip+":0", "--blob-dir", filepath.Join(h.dir, "blobs"), "--tofu", proctest.Tool(h, "tofu"))
	line := slices.Concat(prefix, server.Args)
	cmd := exec.Command(line[0], line[1:]...)
	cmd.Env = slices.Concat(server.Env, []string{
		"FREEHOLD_DATABASE_URL=postgres://freehold@" + h.database + "/postgres?sslmode=disable", "FREEHOLD_ROOT_KEY=" + h.rootKey,
	})
	h.replicas[name] = h.owner.Start(h, cmd)
	h.backends.Store(name, strings.TrimPrefix(h.replicas[name].ReadyField("api"), "https://"))
}

func (h hyperconverged) stopReplica(name string) {
	h.backends.Delete(name)
	h.must(h.replicas[name].Stop(syscall.SIGTERM))
}

// startBalancer passes each request to any of the backends. It waits for one, because the sandbox needs the server to power a host on.
func (h hyperconverged) startBalancer() *httptest.Server {
	dial := func(ctx context.Context, network, _ string) (net.Conn, error) {
		for h.Context().Err() == nil {
			for _, address := range h.backends.Range {
				if conn, err := (&net.Dialer{Timeout: time.Second}).DialContext(ctx, network, address.(string)); err == nil {
					return conn, nil
				}
			}
			<-time.After(100 * time.Millisecond)
		}
		return nil, h.Context().Err()
	}
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "https", Host: "replicas"})
	proxy.Transport = &http.Transport{DialContext: dial, DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	proxy.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	balancer := httptest.NewServer(proxy)
	h.Cleanup(balancer.Close)
	return balancer
}

// forward returns an address at ip that leads to target.
func (h hyperconverged) forward(ip, target string) string {
	listener, err := net.Listen("tcp", ip+":0")
	h.must(err)
	var running sync.WaitGroup
	pipe := func(to, from net.Conn) {
		defer context.AfterFunc(h.Context(), func() { from.Close() })()
		_, _ = io.Copy(to, from)
		to.Close()
	}
	running.Go(func() {
		for {
			near, err := listener.Accept()
			if err != nil {
				return
			}
			far, err := net.Dial("tcp", target)
			if err != nil {
				near.Close()
				continue
			}
			running.Go(func() { pipe(near, far) })
			running.Go(func() { pipe(far, near) })
		}
	})
	h.Cleanup(func() {
		listener.Close()
		running.Wait()
	})
	return listener.Addr().String()
}

// leader waits until a replica leads, and returns its host.
func (h hyperconverged) leader() string {
	h.Helper()
	transport := &http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	return wait.Until(h, "a replica leads", func() (string, bool) {
		for host, address := range h.backends.Range {
			api := apitest.Client{T: h.T, URL: fmt.Sprint("https://", address), Token: h.token, HTTP: &http.Client{Transport: transport, Timeout: 5 * time.Second}}
			response, err := api.Try(http.MethodGet, "/metrics", nil)
			if err == nil && strings.Contains(string(response.Body), "\nfreehold_leader 1\n") {
				return host.(string), true
			}
		}
		return "", false
	})
}

// stopOtherReplicas stops all replicas but the one on host, until the returned function is called.
func (h hyperconverged) stopOtherReplicas(host string) (start func()) {
	others := slices.DeleteFunc(slices.Clone(threeHosts), func(other string) bool { return other == host })
	for _, other := range others {
		h.stopReplica(other)
	}
	return func() {
		for _, other := range others {
			h.startReplica(other)
		}
	}
}

// elect makes the replica on host the leader.
func (h hyperconverged) elect(host string) {
	startOthers := h.stopOtherReplicas(host)
	h.leader()
	startOthers()
}

// cutPower also takes the host's replica out of the balancer, as a health check would.
func (h hyperconverged) cutPower(host string) {
	h.backends.Delete(host)
	h.powerOff(host)
}

// boot powers a host on, with its daemons and its replica.
func (h hyperconverged) boot(host string) {
	h.powerOn(host)
	h.must(h.cluster.Restart(h.cluster.DaemonsOn(slices.Index(threeHosts, host))...))
	h.startReplica(host)
}

// killGuests kills a host's metald, its guests and their storage daemons, and keeps them down.
func (h hyperconverged) killGuests(host string) (startMetald func()) {
	startMetald = h.stopMetald(host)
	for _, pid := range h.pids(host) {
		if name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", pid)); strings.HasPrefix(string(name), "qemu") {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
	}
	return startMetald
}

func (h hyperconverged) awaitHealthyCeph() {
	h.Helper()
	wait.Within(h, 3*time.Minute, "Ceph is healthy", func() (string, bool) {
		health := h.ceph("ceph", "health detail")
		return health, strings.Contains(health, "HEALTH_OK")
	})
}

func TestHyperconvergedFailover(t *testing.T) {
	h := startHyperconverged(t)

	h.run("the host with the VM, the leader, an OSD and a monitor dies, and returns with the only replica", func(h hyperconverged) {
		const lost = "h1"
		if h.vm("a").Host != lost {
			h.freehold("migrate vm a --to %s --wait", lost)
		}
		h.elect(lost)
		h.awaitHealthyCeph()
		h.loseHost(h.cutPower)

		w := h.startWorkload("a", "data")
		startReplicas := h.stopOtherReplicas(lost)
		h.boot(lost)
		h.awaitReturn(lost)
		startReplicas()
		h.awaitHealthyCeph()
		h.waitRecovered("storage-pool/ceph vm/a")
		w.Finish(workload.Limits{})
		h.converged("a")
	})

	h.run("the leader outlives the metald and the guests of its host", func(h hyperconverged) {
		h.elect(h.vm("a").Host)
		var startMetald func()
		lost := h.loseHost(func(host string) { startMetald = h.killGuests(host) })
		if h.leader() == lost {
			h.Error("the replica on the fenced host leads")
		}
		startMetald()
		h.awaitReturn(lost)
		h.awaitHealthyCeph()
		h.converged("a")
	})
}
