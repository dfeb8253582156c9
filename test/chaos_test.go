//go:build integration && soak

package test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func testChaos(t *testing.T, tenants, rounds, crashes int) {
	seed := uint64(time.Now().UnixNano())
	t.Logf("seed %d", seed)
	if sizes := os.Getenv("FREEHOLD_CHAOS"); sizes != "" {
		if _, err := fmt.Sscan(sizes, &tenants, &rounds, &crashes); err != nil {
			t.Fatal(err)
		}
	}
	sim := startSim(t, 8*tenants)
	p := startServer(t, t.TempDir(), "--unreachable-after", "2s")
	p.register(t, sim.Addresses)
	wait.Until(t, "all machines are connected", func() (string, bool) {
		for _, m := range p.want(http.StatusOK, "GET", "/api/v1/machines?limit=500", "").items() {
			if !m.bool("spec.connected") {
				return m.json(), false
			}
		}
		return "", true
	})
	goroutines := p.metric(t, "go_goroutines")
	sim.armPowerLosses(t)
	for i := range tenants {
		p.create(t, fmt.Sprintf("t%d", i), 1+2*(i%2), 1)
	}

	w := &chaosEnv{t: t, sim: sim, tenants: tenants, excused: map[string]int{}}
	w.address.Store(p.url)
	var clients, others sync.WaitGroup
	var ended atomic.Bool
	stop := func() {
		ended.Store(true)
		clients.Wait()
		others.Wait()
	}
	defer stop() // The goroutines use t, so they must not outlive a failed test.
	var all []*user
	for i := range min(tenants, 5) {
		u := newUser(t, p, w, fmt.Sprintf("user-%d", i), rand.New(rand.NewPCG(seed, uint64(i))))
		all = append(all, u)
		clients.Go(func() {
			for n := 0; n < rounds && !ended.Load(); n++ {
				u.change()
			}
		})
	}
	others.Go(func() { w.breakMachines(rand.New(rand.NewPCG(seed, 100)), &ended) })
	operator := &user{chaosEnv: w, token: p.token, client: p.client, rng: rand.New(rand.NewPCG(seed, 102))}
	clients.Go(func() { operator.failHardware(max(1, crashes/8), &ended) })
	rng := rand.New(rand.NewPCG(seed, 101))
	data := clusterUIDs{}
	for i := range crashes {
		pause(t, time.Duration(rng.Int64N(int64(1500*time.Millisecond))))
		assertOneTofuPerTenant(t, p.dir)
		p.crash(t)
		w.address.Store(p.url)
		data.check(p, fmt.Sprintf("t%d", i%tenants))
	}
	clients.Wait()
	stop()

	for i := range tenants {
		p.untilConverged(t, fmt.Sprintf("t%d", i))
		data.check(p, fmt.Sprintf("t%d", i))
	}
	w.assertQuorumKept()
	changes := 0
	for _, u := range all {
		changes += len(u.changed)
		u.assertAudited(p)
	}
	if changes == 0 {
		t.Error("no change was accepted")
	}
	t.Logf("%d changes", changes)

	for i := range tenants {
		p.want(http.StatusOK, "DELETE", fmt.Sprintf("/api/v1/tenants/t%d", i), "")
	}
	for i := range tenants {
		p.untilGone(t, fmt.Sprintf("t%d", i))
	}
	wait.Until(t, "the goroutine count returns to its baseline", func() (string, bool) {
		if now := p.metric(t, "go_goroutines"); now > goroutines+25 {
			return fmt.Sprintf("%v, and %v at the start", now, goroutines), false
		}
		return "", true
	})
	assertNothingLeaked(t, p)
}

// clusterUIDs maps each tenant to the UID of its kube-system namespace.
type clusterUIDs map[string]string

// check verifies that a tenant's etcd kept its data. It skips an unreachable cluster.
func (c clusterUIDs) check(p *server, tenant string) {
	p.t.Helper()
	status, kubeconfig := p.call("GET", "/api/v1/tenants/"+tenant+"/kubeconfig", "")
	if status != http.StatusOK {
		return
	}
	uid, err := tryKubectl(p.t, kubeconfig, "get", "namespace", "kube-system", "-o", "jsonpath={.metadata.uid}", "--request-timeout=2s")
	if err != nil {
		return
	}
	if first := c[tenant]; first != "" && first != uid {
		p.t.Errorf("etcd of %s lost its data", tenant)
	}
	c[tenant] = uid
}

// untilConverged waits until a tenant's machines match its spec.
func (p *server) untilConverged(t *testing.T, tenant string) {
	t.Helper()
	want := 0
	for _, g := range p.want(http.StatusOK, "GET", "/api/v1/tenants/"+tenant+"/node-groups", "").items() {
		want += g.num("spec.count")
	}
	p.untilRolledOut(t, tenant)
	o := p.untilActive(t, tenant, want)
	wait.Until(t, "the machines of "+tenant+" have the declared configuration and versions", func() (string, bool) {
		for _, m := range p.want(http.StatusOK, "GET", "/api/v1/tenants/"+tenant+"/machines", "").items() {
			if !m.bool("status.configUpToDate") || m.str("status.kubernetesVersion") != o.str("spec.kubernetesVersion") {
				return m.json(), false
			}
		}
		return "", true
	})
}

// untilRolledOut waits until a tenant is active. A rollout can take minutes, so each change of the
// conditions restarts the timeout.
func (p *server) untilRolledOut(t *testing.T, tenant string) {
	t.Helper()
	const limit = 100
	last, active := "", false
	for range limit {
		wait.Until(t, "the next step of "+tenant, func() (string, bool) {
			o := p.want(http.StatusOK, "GET", "/api/v1/tenants/"+tenant, "")
			if strings.Contains(fmt.Sprint(o.at("status.halts")), "freehold retry") {
				p.want(http.StatusAccepted, "POST", "/api/v1/tenants/"+tenant+"/applies", "{}") // A fault interrupted an update.
			}
			now := fmt.Sprint(o.at("status.conditions"))
			if active = o.str("status.phase") == "active"; active || now != last {
				last = now
				return "", true
			}
			return now, false
		})
		if active {
			return
		}
	}
	t.Fatalf("%s is not active after %d steps: %s", tenant, limit, last)
}

// metric returns the value of an unlabeled gauge.
func (p *server) metric(t *testing.T, name string) float64 {
	t.Helper()
	_, data := p.call("GET", "/metrics", "")
	for line := range strings.Lines(string(data)) {
		if value, ok := strings.CutPrefix(line, name+" "); ok {
			var f float64
			if _, err := fmt.Sscan(value, &f); err != nil {
				t.Fatal(err)
			}
			return f
		}
	}
	t.Fatalf("no metric %s in %s", name, proctest.Tail(string(data), 2000))
	return 0
}

// chaosEnv is the state that the users and the fault injector share.
type chaosEnv struct {
	t       *testing.T
	sim     *simulator
	tenants int
	// address is the server's URL, which changes at each start.
	address atomic.Value
	// excused counts, by hardware UUID, the times that failHardware has stopped an etcd peer of a machine.
	excused map[string]int
}

// breakMachines partitions and heals workers and slows control plane boots until ended. It never
// stops an etcd member.
func (w *chaosEnv) breakMachines(rng *rand.Rand, ended *atomic.Bool) {
	heal := func(address string) {
		for _, kind := range []string{"network-refuse", "network-hang", "slow-boot"} {
			w.sim.request(w.t, "DELETE", "/machines/"+address+"/faults/"+kind, "", nil)
		}
	}
	broken := map[string]bool{}
	for !ended.Load() {
		machines := w.sim.machines(w.t)
		m := machines[rng.IntN(len(machines))]
		switch {
		case broken[m.Address]:
			heal(m.Address)
			delete(broken, m.Address)
		case m.Role == "worker":
			w.sim.fault(w.t, m.Address, []string{`{"kind":"network-refuse"}`, `{"kind":"network-hang"}`}[rng.IntN(2)])
			broken[m.Address] = true
		default:
			w.sim.fault(w.t, m.Address, `{"kind":"slow-boot","delay":1000000000}`)
			broken[m.Address] = true
		}
		pause(w.t, time.Duration(rng.Int64N(int64(300*time.Millisecond))))
	}
	for _, a := range w.sim.Addresses {
		heal(a)
	}
}

// user makes random changes with its own session.
type user struct {
	*chaosEnv
	name, token string
	client      *http.Client
	rng         *rand.Rand
	changed     []change
}

// change is a request that the server accepted.
type change struct{ method, path, requestID string }

func newUser(t *testing.T, p *server, w *chaosEnv, name string, rng *rand.Rand) *user {
	t.Helper()
	p.want(http.StatusCreated, "POST", "/api/v1/users", fmt.Sprintf(`{"metadata":{"name":%q},"spec":{"role":"edit","password":%q}}`, name, proctest.AdminPassword))
	login := p.want(http.StatusOK, "POST", "/api/v1/auth/login", fmt.Sprintf(`{"username":%q,"password":%q}`, name, proctest.AdminPassword))
	return &user{chaosEnv: w, name: name, token: login.str("token"), client: p.client, rng: rng}
}

// change makes one random change to one tenant.
func (u *user) change() {
	tenant := fmt.Sprintf("t%d", u.rng.IntN(u.tenants))
	path := "/api/v1/tenants/" + tenant
	switch u.rng.IntN(8) {
	case 0, 1:
		u.put(path+"/node-groups/"+tenant+"-worker", func(spec map[string]any) { spec["count"] = 1 + u.rng.IntN(3) })
	case 2, 7:
		u.put(path+"/node-groups/"+tenant+"-control-plane", func(spec map[string]any) { spec["count"] = 1 + 2*u.rng.IntN(2) })
	case 3:
		patch := fmt.Sprintf("machine:\n  nodeLabels:\n    round: %q\n", fmt.Sprint(u.rng.IntN(1000)))
		u.put(path, func(spec map[string]any) {
			spec["configPatches"] = []any{map[string]any{"name": "round", "patch": patch}}
		})
	case 4: // may be rejected if it is a downgrade
		field, version := "kubernetesVersion", fmt.Sprintf("1.35.%d", u.rng.IntN(4))
		if u.rng.IntN(2) == 0 {
			field, version = "talosVersion", fmt.Sprintf("1.12.%d", 7+u.rng.IntN(2))
		}
		u.put(path, func(spec map[string]any) { spec[field] = version })
	case 5, 6:
		status, data := u.do("GET", path+"/machines", "", 0)
		var list object
		if status != http.StatusOK || json.Unmarshal(data, &list) != nil || len(list.items()) == 0 {
			return
		}
		id := list.items()[u.rng.IntN(len(list.items()))].str("metadata.name")
		if since := list.num("metadata.resourceVersion"); u.rng.IntN(2) == 0 {
			u.do("DELETE", path+"/machines/"+id, "", since)
		} else {
			u.do("POST", path+"/machines/"+id+"/restart", "", since)
		}
	}
}

// put updates an object's spec, retrying on conflict.
func (u *user) put(path string, f func(spec map[string]any)) {
	for range 20 {
		status, data := u.do("GET", path, "", 0)
		var o object
		if status != http.StatusOK || json.Unmarshal(data, &o) != nil {
			u.t.Errorf("GET %s: %d %s", path, status, data)
			return
		}
		f(o["spec"].(map[string]any))
		if status, _ = u.do("PUT", path, o.json(), o.num("metadata.resourceVersion")); status != http.StatusConflict {
			return
		}
	}
}

// do retries a request until the server responds. If the first attempt returns a revision after
// since, the request changed an object, so its audit record must survive any kill.
func (u *user) do(method, path, body string, since int) (status int, response []byte) {
	tries := 0
	wait.Until(u.t, method+" "+path, func() (string, bool) {
		tries++
		res, err := apitest.Client{T: u.t, URL: u.address.Load().(string), Token: u.token, HTTP: u.client}.Try(method, path, body)
		if err != nil {
			return err.Error(), false
		}
		status, response = res.Status, res.Body
		if status >= 500 {
			return fmt.Sprintf("%d %s", status, response), false
		}
		var o object
		if method != "GET" && status < 300 && tries == 1 && json.Unmarshal(response, &o) == nil && o.num("metadata.resourceVersion") > since {
			u.changed = append(u.changed, change{method, path, res.Header.Get("X-Request-Id")})
		}
		return "", true
	})
	return status, response
}

// assertAudited finds each change of the user in the audit log.
func (u *user) assertAudited(p *server) {
	u.t.Helper()
	for _, c := range u.changed {
		list := p.want(http.StatusOK, "GET", "/api/v1/audit?principal="+u.name+"&correlation_id="+url.QueryEscape(c.requestID), "")
		if len(list.items()) == 0 {
			u.t.Errorf("no audit record of %s's %s %s (request %s)", u.name, c.method, c.path, c.requestID)
		}
	}
}
