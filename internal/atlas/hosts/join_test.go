package hosts

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/netip"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var testMesh = netip.MustParsePrefix("10.64.0.0/11")

// fixture is a region with the routes of this package, in virtual time.
type fixture struct {
	*atlastest.Region
	t       *testing.T
	dir     string
	root    *secrets.Root
	ca      *CA
	rotator *Rotator
	handler http.Handler
	// unaudited counts the successful requests for which the server would add an audit entry.
	unaudited int
}

func run(t *testing.T, test func(*testing.T, *fixture)) {
	t.Helper()
	bubble.Test(t, func(t *testing.T) {
		f := &fixture{Region: atlastest.NewRegionIn(t, nil), t: t}
		f.open(t.TempDir())
		test(t, f)
	})
}

// open serves the database in dir. It creates a root key unless the fixture has one.
func (f *fixture) open(dir string) {
	f.dir = dir
	f.Store = testkit.StoreIn(f.t, dir, append(atlastest.Kinds(), tokens.Kind)...)
	if f.root == nil {
		f.root = must(secrets.Open(f.t.Context(), f.Store, filepath.Join(dir, "root.key")))
	}
	f.ca = NewCA(f.Store, f.root)
	config := apitest.AllowAll()
	config.OnAccepted = func(rest.Mutation) { f.unaudited++ }
	api := rest.New(http.NewServeMux(), config)
	resource.Registry{Definition(), TokenDefinition()}.Register(api, resource.Config{Store: f.Store, Authorize: config.Authorize})
	Register(api, f.Store, f.ca, testMesh)
	f.rotator = &Rotator{CA: f.ca, Logger: slog.New(slog.DiscardHandler)}
	f.rotator.Register(api)
	f.handler = api.Handler()
}

func must[V any](v V, err error) V {
	if err != nil {
		panic(err)
	}
	return v
}

// pass advances virtual time.
func pass(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

// call sends "METHOD PATH", checks the status and that the response mentions text, and returns it.
func (f *fixture) call(route string, body any, status int, text string) []byte {
	f.t.Helper()
	method, path, _ := strings.Cut(route, " ")
	var header []string
	if method == http.MethodPatch {
		header = []string{"Content-Type", apitest.MergePatch}
	}
	resp := apitest.Client{T: f.t, Handler: f.handler}.Do(method, path, body, header...).Want(status)
	if !strings.Contains(strings.ReplaceAll(string(resp.Body), `\"`, `"`), text) {
		f.t.Fatalf("%s: got %s, want %q", route, resp.Body, text)
	}
	return resp.Body
}

func decode[V any](data []byte) (v V) {
	err := json.Unmarshal(data, &v)
	return must(v, err)
}

func (f *fixture) token(labels map[string]string) atlasv1.HostToken {
	f.t.Helper()
	return decode[atlasv1.HostToken](f.call("POST "+tokensPath, map[string]any{"metadata": map[string]any{"labels": labels}}, 201, ""))
}

// machine is a simulated host with a key.
type machine struct {
	*atlastest.Host
	key []byte
}

func (f *fixture) machine(name string) machine {
	return machine{f.NewHost(name, atlastest.Capacity(8192)), must(pki.NewKey())}
}

func (m machine) csr() string { return string(must(pki.NewCSR(m.Name, m.key))) }

func (f *fixture) join(m machine, secret string, status int, text string) atlasv1.Certificates {
	f.t.Helper()
	request := atlasv1.JoinRequest{Token: secret, CSR: m.csr(), Registration: m.Registration}
	return decode[atlasv1.Certificates](f.call("POST "+atlasv1.JoinPath, request, status, text))
}

func (f *fixture) admit(m machine) atlasv1.Certificates {
	f.t.Helper()
	return f.join(m, f.token(nil).Status.Token, 200, "")
}

func (f *fixture) renew(m machine, status int, text string) atlasv1.Certificates {
	f.t.Helper()
	return decode[atlasv1.Certificates](f.call("POST "+atlasv1.RenewPath, atlasv1.RenewRequest{CSR: m.csr()}, status, text))
}

func (f *fixture) host(name string) *atlas.Host { return atlastest.Get(f.Region, atlas.Hosts, name) }

// wantReady checks the reason of a host's Ready condition, which is "" if it is True.
func (f *fixture) wantReady(name, reason string) {
	f.t.Helper()
	c := meta.FindCondition(f.host(name).Status.Conditions, meta.ConditionReady)
	if c.Reason != reason || (c.Status == meta.ConditionTrue) != (reason == "") {
		f.t.Fatalf("host %s: Ready is %+v, want reason %q", name, c, reason)
	}
}

// writes returns a value that changes with every write to an object or the audit log.
func (f *fixture) writes() (all string) {
	f.View(func(r store.Reader) error {
		entries, err := r.Scan("audit", store.Scan{})
		all = fmt.Sprint(r.Revision(), len(entries), f.unaudited)
		return err
	})
	return all
}

func TestTokenLifecycle(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.Run(TokenCollector{Store: f.Store}.Add)
		used, unused := f.token(nil), f.token(nil)
		get := func(token atlasv1.HostToken, status int, text string) []byte {
			t.Helper()
			return f.call("GET "+tokensPath+"/"+token.Metadata.Name, nil, status, text)
		}
		stored := atlastest.Get(f.Region, tokens, used.Metadata.Name)
		if served := decode[atlasv1.HostToken](get(used, 200, "")); served.Status.Token != "" || strings.Contains(fmt.Sprint(stored), used.Status.Token) {
			t.Errorf("the secret is served or stored: %+v, %+v", served, stored)
		}
		if dry := decode[atlasv1.HostToken](f.call("POST "+tokensPath+"?dryRun=true", struct{}{}, 201, "")); dry.Status.Token != "" {
			t.Error("a dry run returned a secret")
		}
		f.call("POST "+tokensPath, map[string]any{"spec": atlasv1.HostTokenSpec{ExpiresAt: time.Now()}}, 400, "spec.expiresAt")
		m := f.machine("h1")
		f.join(m, stored.Status.Token, 401, "invalid")
		pass(time.Hour)
		f.join(m, used.Status.Token, 200, "")
		get(used, 200, `used by host "h1"`)

		pass(defaultTokenTTL - time.Hour)
		get(unused, 200, "Expired")
		f.join(f.machine("h2"), unused.Status.Token, 401, "expired")
		f.join(m, used.Status.Token, 200, "")
		pass(time.Hour)
		get(used, 404, "")
		get(unused, 200, "")
		pass(tokenRetention)
		get(unused, 404, "")
	})
}

func TestJoin(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		m, secret := f.machine("h1"), f.token(map[string]string{"rack": "a"}).Status.Token
		c := must(pki.ParseCertificate([]byte(f.join(m, secret, 200, "").Certificate)))
		host := f.host("h1")
		if want := (atlasv1.HostCertificate{Fingerprint: pki.Fingerprint(c), ExpiresAt: c.NotAfter}); host.Status.Certificate != want {
			t.Errorf("certificate = %+v, want %+v", host.Status.Certificate, want)
		}
		if host.Labels["rack"] != "a" || host.Labels[atlasv1.LabelHost] != "h1" {
			t.Errorf("labels = %v", host.Labels)
		}
		f.wantReady("h1", reasonJoining)
		if page := must(audit.List(t.Context(), f.Store, audit.Filter{}, 0, 10)); !strings.Contains(fmt.Sprint(page), "join-host host h1") {
			t.Errorf("audit log: %+v", page)
		}

		before := f.writes()
		pass(time.Minute)
		f.join(m, secret, 200, "")
		f.join(machine{m.Host, must(pki.NewKey())}, secret, 409, `already used by host "h1"`)
		f.join(f.machine("h2"), secret, 409, "already used")
		old := m.Registration.Address
		m.Registration.Address = netip.MustParseAddr("192.0.2.9")
		f.join(m, secret, 409, "already used")
		if after := f.writes(); after != before {
			t.Errorf("repeated joins wrote to the store: %s, then %s", before, after)
		}

		f.call("PATCH /api/v1/hosts/h1", map[string]any{"spec": atlasv1.HostSpec{Unschedulable: true}}, 200, `"observedGeneration":2`)
		c = must(pki.ParseCertificate([]byte(f.admit(m).Certificate)))
		if moved := f.host("h1"); moved.UID != host.UID || !moved.Spec.Unschedulable || moved.Labels["rack"] != "a" || c.VerifyHostname("192.0.2.9") != nil {
			t.Errorf("after a change of address: %+v, certificate for %v", moved, c.IPAddresses)
		}
		next := f.machine("h3")
		next.Registration.Address = old
		f.admit(next)
	})
}

func TestRejectedJoinKeepsToken(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		first, m, secret := f.machine("h1"), f.machine("h2"), f.token(nil).Status.Token
		f.admit(first)
		type registration = atlasv1.Registration
		valid, taken := m.Registration, first.Registration
		for _, c := range []struct {
			edit   func(*registration)
			status int
			text   string
		}{
			{func(r *registration) { r.Address = taken.Address }, 409, `:9000 belongs to host "h1"`},
			{func(r *registration) { r.Address, r.APIPort, r.CoordinationPort = taken.Address, 1, 2 }, 409, "UDP address"},
			{func(r *registration) { r.MeshPublicKey = taken.MeshPublicKey }, 409, "mesh key"},
			{func(r *registration) { r.MeshPublicKey = taken.MeshPublicKey + "\n" }, 400, "meshPublicKey"},
			{func(r *registration) { r.MeshPublicKey = strings.Repeat("A", 43) + "=" }, 400, "meshPublicKey"},
			{func(r *registration) { r.Address = netip.IPv4Unspecified() }, 400, "registration.address"},
			{func(r *registration) { r.Address = testMesh.Addr().Next() }, 400, "--mesh-prefix"},
			{func(r *registration) { r.MeshPort = 1 << 16 }, 400, "meshPort"},
			{func(r *registration) { r.CoordinationPort = r.APIPort }, 400, "coordinationPort"},
			{func(r *registration) { r.Architecture = "mips" }, 400, "architecture"},
			{func(r *registration) { r.ServerURL = "server.test" }, 400, "serverURL"},
		} {
			c.edit(&m.Registration)
			f.join(m, secret, c.status, c.text)
			m.Registration = valid
		}
		named := func(name string) machine { return machine{&atlastest.Host{Name: name, Registration: valid}, m.key} }
		f.join(named("h1"), secret, 409, "already exists with another key")
		f.join(named("H_2"), secret, 400, "common name")
		f.join(named("events"), secret, 400, "common name")
		f.call("POST "+atlasv1.JoinPath, atlasv1.JoinRequest{Token: secret, CSR: "x", Registration: valid}, 400, "csr")
		f.join(m, secret, 200, "")
	})
}

func TestOnlyFailedAttemptsAreLimited(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		for i := range attemptBurst + 1 {
			f.admit(f.machine(fmt.Sprint("h", i)))
		}
		m := f.machine("late")
		for range attemptBurst {
			f.join(m, "guess", 401, "")
		}
		f.join(m, "guess", 429, "")
		f.renew(m, 429, "")

		// The failures may be those of a guest, which has its host's address.
		f.admit(m)
		for range 2 * attemptBurst {
			f.renew(m, 200, "")
		}
		pass(attemptInterval)
		f.join(m, "guess", 401, "")
	})
}

func TestRenew(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		m := f.machine("h1")
		f.renew(m, 403, "metald join")
		ca := f.admit(m).CA
		f.renew(machine{m.Host, must(pki.NewKey())}, 403, "another key")

		atlastest.Edit(f.Region, atlas.Hosts, "h1", func(h *atlas.Host) { h.Status.Certificate.ExpiresAt = time.Now().Add(-time.Hour) })
		want := newExpiry()
		f.renew(m, 200, "")
		before := f.writes()
		pass(minRenewal - time.Second)
		replayed := f.renew(m, 200, "")
		if c := must(pki.ParseCertificate([]byte(replayed.Certificate))); !c.NotAfter.Equal(want) || replayed.CA != ca {
			t.Errorf("certificate expires at %v, want %v from the same CA", c.NotAfter, want)
		}
		if after := f.writes(); after != before {
			t.Errorf("a replay wrote to the store: %s, then %s", before, after)
		}
		f.call("DELETE /api/v1/hosts/h1", nil, 200, "")
		f.renew(m, 403, "not in the region")
	})
}

func TestDeleteHostOfLoadBalancer(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.admit(f.machine("h1"))
		lb := &atlas.LoadBalancer{Name: "web"}
		lb.Status.Instances = []atlasv1.LoadBalancerInstance{{Host: "h1"}}
		f.Update(func(tx store.Tx) error { return atlas.LoadBalancers.Create(tx, lb) })
		f.call("DELETE /api/v1/hosts/h1", nil, 409, "has load balancers: web")

		kind := Definition().(*resource.Definition[atlasv1.HostSpec, atlasv1.HostStatus])
		req := resource.Request{Flags: map[string]bool{resource.FlagForce: true},
			Name: "h1"}
		if result, err := kind.Delete(t.Context(), f.Store, req); err != nil || len(result.Warnings) != 1 {
			t.Errorf("forced removal = %+v, %v, want a warning", result, err)
		}
	})
}

func TestDeleteAndRejoin(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		m := f.machine("h1")
		f.admit(m)
		f.AddVM("web", "h1")
		atlastest.Edit(f.Region, atlas.Hosts, "h1", func(h *atlas.Host) { h.Status.UnknownVMs = []atlasv1.UnknownVM{{ID: "db-1"}} })
		f.call("PATCH /api/v1/hosts/h1", map[string]any{"metadata": map[string]any{"labels": map[string]string{atlasv1.LabelHost: "x"}}}, 400, "managed")
		f.call("DELETE /api/v1/hosts/h1", nil, 409, "web, db-1 (unknown)")
		kind := Definition().(*resource.Definition[atlasv1.HostSpec, atlasv1.HostStatus])
		req := resource.Request{DryRun: true, Flags: map[string]bool{resource.FlagForce: true},
			Name: "h1"}
		if preview, err := kind.Delete(t.Context(), f.Store, req); err != nil || len(preview.Warnings) != 1 {
			t.Errorf("forced removal = %+v, %v, want a warning", preview, err)
		}
		f.call("DELETE /api/v1/hosts/h1?force=true", nil, 200, "")
		f.admit(m)
		if got := f.host("h1").Status.Allocated; got.VirtualMachines != 1 || got.MemoryMiB != 1024 {
			t.Errorf("allocated = %+v, want that of the lost VM", got)
		}
		f.call("DELETE /api/v1/hosts/h1?force=true", nil, 200, "")
		f.admit(machine{&atlastest.Host{Name: "renamed", Registration: m.Registration}, m.key})
	})
}

func TestNameOfRemovedHostIsKeptForItsSharedDisks(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		original := f.machine("h1")
		f.admit(original)
		f.AddVM("db", "h1", func(vm *atlas.VM) { vm.Status.SharedDisk = true })
		namesake := machine{&atlastest.Host{Name: "h1", Registration: f.machine("h2").Registration}, must(pki.NewKey())}
		reinstalled := machine{original.Host, must(pki.NewKey())}
		renumbered := machine{namesake.Host, reinstalled.key}
		for _, m := range []machine{reinstalled, renumbered} {
			f.call("DELETE /api/v1/hosts/h1?force=true", nil, 200, "")
			f.join(namesake, f.token(nil).Status.Token, 409, "shared disks of VM db")
			f.admit(m)
		}
		f.call("DELETE /api/v1/hosts/h1?force=true", nil, 200, "")
		atlastest.Edit(f.Region, atlas.VMs, "db", func(vm *atlas.VM) { vm.Status.SharedDisk = false })
		f.admit(machine{original.Host, must(pki.NewKey())})
	})
}

func TestJoinAwaitsFenceCheck(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.admit(f.machine("h1"))
		f.Update(func(tx store.Tx) error {
			return atlas.Fences.Create(tx, &atlas.Fence{Name: "removed"})
		})
		f.admit(f.machine("h2"))
		if atlas.MayHaveStaleVMs(f.host("h1")) || !atlas.MayHaveStaleVMs(f.host("h2")) {
			t.Errorf("h1 has the conditions %+v and h2 has %+v; only h2 may be fenced", f.host("h1").Status.Conditions, f.host("h2").Status.Conditions)
		}
	})
}
