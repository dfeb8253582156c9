//go:build integration

package test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

// TestClientsFaultsAndKillsEndAsDeclared lets several users change tenants at random, while machines misbehave and the
// plane is killed. When that ends, every tenant is as declared, no etcd lost its quorum or its data by our doing, the audit
// log knows each change, and the plane holds nothing of what is gone. FREEHOLD_CHAOS="12 40 40" sets how many tenants
// there are, how many things each user does, and how often the plane is killed.
func TestClientsFaultsAndKillsEndAsDeclared(t *testing.T) {
	t.Parallel()
	testChaos(t, 3, 6, 4)
}

func testChaos(t *testing.T, tenants, rounds, crashes int) {
	seed := uint64(time.Now().UnixNano())
	t.Logf("seed %d", seed)
	if much := os.Getenv("FREEHOLD_CHAOS"); much != "" {
		if _, err := fmt.Sscan(much, &tenants, &rounds, &crashes); err != nil {
			t.Fatal(err)
		}
	}
	sim := startSim(t, 8*tenants)
	p := startPlane(t, t.TempDir(), "--unreachable-after", "2s")
	p.register(t, sim.addresses)
	wait.Until(t, "all machines known", func() (string, bool) {
		for _, m := range p.want(http.StatusOK, "GET", "/api/v1/machines?limit=500", "").items() {
			if !m.bool("spec.connected") {
				return m.json(), false
			}
		}
		return "", true
	})
	goroutines := p.metric(t, "go_goroutines")
	for i := range tenants {
		p.create(t, fmt.Sprintf("t%d", i), 1+2*(i%2), 1)
	}

	w := &world{t: t, sim: sim, tenants: tenants}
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
	rng := rand.New(rand.NewPCG(seed, 101))
	data := clusters{}
	for i := range crashes {
		pause(t, time.Duration(rng.Int64N(int64(1500*time.Millisecond))))
		assertOneTofuPerTenant(t, p.dir)
		p.crash(t)
		w.address.Store(p.url)
		data.look(p, fmt.Sprintf("t%d", i%tenants))
	}
	clients.Wait()
	stop()

	for i := range tenants {
		p.untilAsDeclared(t, fmt.Sprintf("t%d", i))
		data.look(p, fmt.Sprintf("t%d", i))
	}
	for _, m := range sim.machines(t) {
		if m.QuorumLosses != 0 {
			t.Errorf("machine %s was taken down though its etcd needed it: %+v", m.Address, m)
		}
	}
	changes := 0
	for _, u := range all {
		changes += len(u.changed)
		u.assertAudited(p)
	}
	if changes == 0 {
		t.Error("no change was accepted: nothing was tried")
	}
	t.Logf("%d changes", changes)

	for i := range tenants {
		p.want(http.StatusOK, "DELETE", fmt.Sprintf("/api/v1/tenants/t%d", i), "")
	}
	for i := range tenants {
		p.untilGone(t, fmt.Sprintf("t%d", i))
	}
	wait.Until(t, "no goroutine is left of what is gone", func() (string, bool) {
		if now := p.metric(t, "go_goroutines"); now > goroutines+25 {
			return fmt.Sprintf("%v, and %v at the start", now, goroutines), false
		}
		return "", true
	})
	assertNothingLeaked(t, p)
}

// clusters are the tenants' clusters by what was in their etcd when they were first looked at.
type clusters map[string]string

// look finds out whether a tenant's cluster still holds the data that it held before. One that does not answer is not judged.
func (c clusters) look(p *plane, tenant string) {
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
		p.t.Errorf("etcd of %s was started anew: its data is gone", tenant)
	}
	c[tenant] = uid
}

// untilAsDeclared waits until a tenant is what its objects say.
func (p *plane) untilAsDeclared(t *testing.T, tenant string) {
	t.Helper()
	want := 0
	for _, g := range p.want(http.StatusOK, "GET", "/api/v1/tenants/"+tenant+"/node-groups", "").items() {
		want += g.num("spec.count")
	}
	p.whileItGoesOn(t, tenant)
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

// whileItGoesOn waits until a tenant is active, as long as its conditions tell of steps: changing three control-plane
// machines one after the other takes minutes.
func (p *plane) whileItGoesOn(t *testing.T, tenant string) {
	t.Helper()
	const most = 100
	last, active := "", false
	for range most {
		wait.Until(t, "the next step of "+tenant, func() (string, bool) {
			o := p.want(http.StatusOK, "GET", "/api/v1/tenants/"+tenant, "")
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
	t.Fatalf("%s is not active after %d steps: %s", tenant, most, last)
}

// metric reads a gauge without labels from the plane's metrics.
func (p *plane) metric(t *testing.T, name string) float64 {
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
	t.Fatalf("no metric %s in %s", name, tail(string(data), 2000))
	return 0
}

// world is what the users and the faults share.
type world struct {
	t       *testing.T
	sim     *simulator
	tenants int
	// address is the plane's, another one after each start.
	address atomic.Value
}

// breakMachines cuts workers off and lets them come back, and makes control planes slow, until ended.
// No fault of its own takes an etcd member down: whatever does is the plane's doing.
func (w *world) breakMachines(rng *rand.Rand, ended *atomic.Bool) {
	broken := map[string]bool{}
	for !ended.Load() {
		machines := w.sim.machines(w.t)
		m := machines[rng.IntN(len(machines))]
		switch {
		case broken[m.Address]:
			w.sim.fault(w.t, m.Address, "")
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
	for _, a := range w.sim.addresses {
		w.sim.fault(w.t, a, "")
	}
}

// user changes tenants with rights of his own.
type user struct {
	*world
	name, token string
	client      *http.Client
	rng         *rand.Rand
	changed     []change
}

// change is one that the plane accepted.
type change struct{ method, path, requestID string }

func newUser(t *testing.T, p *plane, w *world, name string, rng *rand.Rand) *user {
	t.Helper()
	p.want(http.StatusCreated, "POST", "/api/v1/users", fmt.Sprintf(`{"metadata":{"name":%q},"spec":{"role":"edit","password":%q}}`, name, adminPassword))
	login := p.want(http.StatusOK, "POST", "/api/v1/auth/login", fmt.Sprintf(`{"username":%q,"password":%q}`, name, adminPassword))
	return &user{world: w, name: name, token: login.str("token"), client: p.client, rng: rng}
}

// change does one thing at random to one tenant.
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
	case 4: // refused where the tenant has a later one
		u.put(path, func(spec map[string]any) { spec["kubernetesVersion"] = fmt.Sprintf("1.35.%d", u.rng.IntN(4)) })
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

// put changes an object's spec, again and again while others come in between.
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

// do sends a request until the plane answers it: one that a kill cut off may be done twice. It has changed something if the
// answer is younger than since; only then is a kill no excuse for the audit log.
func (u *user) do(method, path, body string, since int) (status int, answer []byte) {
	tries := 0
	wait.Until(u.t, method+" "+path, func() (string, bool) {
		ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
		defer cancel()
		tries++
		req, err := http.NewRequestWithContext(ctx, method, u.address.Load().(string)+path, strings.NewReader(body))
		if err != nil {
			return err.Error(), false
		}
		req.Header.Set("Content-Type", "application/json")
		req.Header.Set("Authorization", "Bearer "+u.token)
		res, err := u.client.Do(req)
		if err != nil {
			return err.Error(), false
		}
		defer res.Body.Close()
		status = res.StatusCode
		if answer, err = io.ReadAll(res.Body); err != nil {
			return err.Error(), false
		}
		if status >= 500 {
			return res.Status + " " + string(answer), false
		}
		var o object
		if method != "GET" && status < 300 && tries == 1 && json.Unmarshal(answer, &o) == nil && o.num("metadata.resourceVersion") > since {
			u.changed = append(u.changed, change{method, path, res.Header.Get("X-Request-Id")})
		}
		return "", true
	})
	return status, answer
}

// assertAudited finds each change of the user in the audit log.
func (u *user) assertAudited(p *plane) {
	u.t.Helper()
	for _, c := range u.changed {
		list := p.want(http.StatusOK, "GET", "/api/v1/audit?principal="+u.name+"&correlation_id="+url.QueryEscape(c.requestID), "")
		if len(list.items()) == 0 {
			u.t.Errorf("the audit log does not know %s's %s %s (request %s)", u.name, c.method, c.path, c.requestID)
		}
	}
}
