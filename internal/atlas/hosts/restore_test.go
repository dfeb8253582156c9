package hosts

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit"
)

// region is a fixture with all the controllers of Atlas, whose database can be replaced.
type region struct {
	*fixture
	machines map[string]machine
	// identities has the identity with which each machine serves, by name.
	identities   sync.Map
	certificates map[string]string
	stop         func()
	// rosterKey is set by a restore that replaces the key.
	rosterKey []byte
	// rekey makes each restore replace the key.
	rekey bool
}

func runRegion(t *testing.T, hosts []string, test func(*testing.T, *region)) {
	t.Helper()
	run(t, func(t *testing.T, f *fixture) {
		r := &region{fixture: f, machines: map[string]machine{}, certificates: map[string]string{}}
		f.MigrationTime = time.Second
		r.install()
		r.boot()
		for _, name := range hosts {
			r.add(name)
		}
		test(t, r)
	})
}

func (r *region) check(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *region) install() {
	r.check(r.ca.Ensure(r.t.Context()))
	r.AddImage("debian")
	pool := &atlasv1.AddressPool{Metadata: meta.Metadata{Name: "lan"}, Spec: atlasv1.AddressPoolSpec{Ranges: []string{"192.0.2.1-192.0.2.9"}}}
	must(addresses.Pools(testMesh).Create(r.t.Context(), r.Store, resource.Request{}, pool))
}

type transportFunc func(*http.Request) (*http.Response, error)

func (f transportFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

// connect reaches a machine only if it has the address and key that a [Connector] would require.
func (r *region) connect(host *atlas.Host) *metal.Client {
	return metal.New("https://"+host.Name, &http.Client{Transport: transportFunc(func(req *http.Request) (*http.Response, error) {
		value, _ := r.identities.Load(host.Name)
		switch served, _ := value.(identity); {
		case served.address != identityOf(host).address:
			return nil, errors.New("connection refused")
		case served != identityOf(host):
			return nil, &tls.CertificateVerificationError{Err: errors.New("another key")}
		}
		return r.Host(host.Name).RoundTrip(req)
	})})
}

func (r *region) boot() {
	signer := NewSigner(r.root)
	machines := vms.New(vms.Config{Store: r.Store, Connect: r.connect, Mesh: testMesh, ImageSpec: images.New(images.Config{}).ImageSpec})
	config := r.config()
	config.Connect, config.Observe = r.connect, machines.Observe
	if r.rosterKey != nil {
		config.RosterKeys = atlas.RecordKeys{Current: r.rosterKey}
	}
	syncer := NewSyncer(config)
	mover := migrations.New(migrations.Config{Store: r.Store, Connect: r.connect, Signer: signer, Informed: syncer.Informed, Hold: machines.Hold})
	stopControllers, stopSyncer := r.Run(machines.Add, mover.Add, syncer.Add), testkit.Run(r.t, syncer.Run)
	r.stop = func() {
		stopControllers()
		stopSyncer()
	}
	pass(time.Second)
}

func (r *region) add(name string) { r.enroll(r.machine(name)) }

func (r *region) enroll(m machine) {
	r.machines[m.Name] = m
	r.identities.Store(m.Name, identity{m.Name, must(pki.ParseCSR([]byte(m.csr()))).Fingerprint, apiAddress(m.Registration)})
	r.certificates[m.Name] = r.join(m, r.token(map[string]string{"rack": "a"}).Status.Token, 200, "").Certificate
	pass(time.Second)
}

// backUp copies the database, and returns a function that starts the server on the copy.
func (r *region) backUp() (restore func()) {
	dir := r.t.TempDir()
	r.check(sqlite.Snapshot(r.t.Context(), filepath.Join(r.dir, "store.db"), filepath.Join(dir, "store.db")))
	pass(time.Second)
	return func() {
		r.stop()
		if r.rekey {
			r.rosterKey = append(r.rosterKey, 'k')
		}
		r.open(dir)
		r.boot()
	}
}

func (r *region) vm(name string) atlasv1.VirtualMachineStatus {
	return atlastest.Get(r.Region, atlas.VMs, name).Status
}

func (r *region) create(name, host string) atlasv1.VirtualMachineStatus {
	vm := &atlasv1.VirtualMachine{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.VirtualMachineSpec{Image: "debian"}}
	if host != "" {
		vm.Spec.Placement.HostSelector = atlasv1.LabelHost + "=" + host
	}
	must(vms.Definition(testMesh).Create(r.t.Context(), r.Store, resource.Request{}, vm))
	pass(time.Second)
	return r.vm(name)
}

func (r *region) migrate(name, host string) {
	m := &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: name, Host: host}}
	must(migrations.Definition().Create(r.t.Context(), r.Store, resource.Request{}, m))
	pass(pollInterval)
}

func (r *region) setSpec(host string, spec atlasv1.HostSpec) {
	atlastest.Edit(r.Region, atlas.Hosts, host, func(h *atlas.Host) { h.Spec = spec })
	pass(time.Second)
}

// wantFinding returns the finding of a host. An empty type means that it has none.
func (r *region) wantFinding(host string, want meta.DifferenceType) (f meta.Finding) {
	r.t.Helper()
	if d := atlastest.Get(r.Region, differences.Type, "host-"+host); d != nil {
		f = d.Status.Finding
	}
	if f.Type != want {
		r.t.Fatalf("finding of %s = %+v, want type %q", host, f, want)
	}
	return f
}

func (r *region) choose(host string, resolution meta.Resolution) {
	atlastest.Edit(r.Region, differences.Type, "host-"+host, func(d *differences.Difference) { d.Spec.Resolution = resolution })
	pass(time.Second)
}

func (r *region) announce(name string, status int, text string) {
	r.t.Helper()
	m := r.machines[name]
	r.call("POST "+atlasv1.RenewPath, atlasv1.RenewRequest{CSR: m.csr(), Certificate: r.certificates[name], APIPort: m.Registration.APIPort}, status, text)
	pass(time.Second)
}

// holdPeers fails the test if host is sent other peers than it has now, until release is called.
func (r *region) holdPeers(host string) (release func()) {
	h := r.Host(host)
	want := fmt.Sprint(h.LastSync().WireGuardPeers)
	h.Intercept(func(req *http.Request) atlastest.Fault {
		if req.URL.Path == "/v1/sync" {
			var sent metalv1.Sync
			if err := json.NewDecoder(must(req.GetBody())).Decode(&sent); err != nil || fmt.Sprint(sent.WireGuardPeers) != want {
				r.t.Errorf("%s was sent the peers %v (%v), want %s", host, sent.WireGuardPeers, err, want)
			}
		}
		return atlastest.NoFault
	})
	return func() { h.Intercept(nil) }
}

func wantWaiting(t *testing.T, s atlasv1.VirtualMachineStatus, state atlasv1.State, text string) {
	t.Helper()
	if message := atlas.ReadyCondition(s.Readiness).Message; s.State != state || !strings.Contains(message, text) {
		t.Fatalf("the VM is %s: %s; want %s: %s", s.State, message, state, text)
	}
}

func TestHostThatJoinedAfterBackupIsAccepted(t *testing.T) {
	runRegion(t, []string{"h1"}, func(t *testing.T, r *region) {
		r.create("stays", "h1")
		r.create("moves", "")
		restore := r.backUp()
		r.add("h2")
		late := r.create("late", "h2")
		r.migrate("moves", "h2")
		r.setSpec("h2", atlasv1.HostSpec{Unschedulable: true})
		r.wantPeers("h1", "h2[10.64.0.2 10.64.0.3]")
		r.Host("h2").Mutations()

		release := r.holdPeers("h1")
		restore()
		r.stop() // what was learned survives a restart
		r.boot()
		if f := r.wantFinding("h2", meta.DifferenceUnknown); f.Accept.Refusal != "" || r.host("h2") != nil {
			t.Fatalf("finding = %+v, host = %+v", f, r.host("h2"))
		}
		wantWaiting(t, r.vm("moves"), atlasv1.StateUnknown, "freehold accept host-h2")
		r.announce("h2", 409, "freehold accept host-h2")
		twin := &atlasv1.VirtualMachine{Metadata: meta.Metadata{Name: "late"}, Spec: atlasv1.VirtualMachineSpec{Image: "debian"}}
		_, err := vms.Definition(testMesh).Create(t.Context(), r.Store, resource.Request{}, twin)
		if err == nil || !strings.Contains(err.Error(), "freehold accept host-h2") {
			t.Errorf("creating a VM with the name of one on the unknown host: %v", err)
		}
		if s := r.create("new", ""); s.Host != "h1" || s.MeshIPv4 == late.MeshIPv4 || s.PublicIPv4 == late.PublicIPv4 {
			t.Errorf("the new VM has %+v, and the unknown one %+v", s, late)
		}

		r.choose("h2", meta.ResolutionAccept)
		release()
		r.wantFinding("h2", "")
		r.wantReady("h2", "")
		if h := r.host("h2"); len(h.Status.UnknownVMs) == 0 || h.Labels["rack"] != "a" || !h.Spec.Unschedulable {
			t.Errorf("host = %+v", h)
		}
		r.wantPeers("h2", "h1[10.64.0.1 10.64.0.4]")
		r.announce("h2", 200, "")
		pass(pollInterval)
		if s := r.vm("moves"); s.Host != "h2" || s.State != atlasv1.StateRunning {
			t.Errorf("the VM that moved has %+v", s)
		}
		if left := atlastest.List(r.Region, atlas.HostEvidence); len(left) > 0 {
			t.Errorf("evidence remains: %+v", left[0])
		}
	})
}

func TestUnreachableUnknownHostIsExpelled(t *testing.T) {
	runRegion(t, []string{"h1", "h2"}, func(t *testing.T, r *region) {
		r.create("moves", "")
		restore := r.backUp()
		r.add("h3")
		r.migrate("moves", "h3")
		r.Host("h2").SetDown(true)
		r.Host("h3").SetDown(true)
		restore()
		pass(gracePeriod + pollInterval)
		if f := r.wantFinding("h3", meta.DifferenceUnknown); !strings.Contains(f.Accept.Refusal, "does not respond") {
			t.Errorf("finding = %+v", f)
		}
		wantWaiting(t, r.vm("moves"), atlasv1.StateUnknown, "the VMs of host h3 are not known")
		wantWaiting(t, r.create("new", ""), atlasv1.StatePending, "freehold enforce host-h3")
		r.choose("h3", meta.ResolutionAccept)
		r.wantFinding("h3", meta.DifferenceUnknown)

		r.choose("h3", meta.ResolutionEnforce)
		pass(pollInterval)
		r.wantPeers("h1", "h2[]")
		wantWaiting(t, r.vm("moves"), atlasv1.StateUnknown, "a host that has not reported: h2")
		wantWaiting(t, r.vm("new"), atlasv1.StateRunning, "")

		// Neither the host nor one that missed its removal can bring it back.
		r.announce("h3", 403, "metald join")
		r.Host("h2").SetDown(false)
		pass(pollInterval)
		r.wantPeers("h2", "h1[]")
		r.wantFinding("h3", "")
		pass(pollInterval)
		wantWaiting(t, r.vm("moves"), atlasv1.StateLost, "")
	})
}

func TestUnreachableHostThatGotVMsAfterBackup(t *testing.T) {
	runWithEitherKey(t, []string{"h1", "h2", "h3"}, func(t *testing.T, r *region) {
		r.create("stays", "h1")
		restore := r.backUp()
		late := r.create("late", "h2")
		r.Host("h2").SetDown(true)
		r.Host("h3").SetDown(true)
		restore()
		pass(gracePeriod + pollInterval)
		r.wantPeers("h1", "h2[10.64.0.2] h3[]")
		wantWaiting(t, r.create("new", ""), atlasv1.StatePending, "host h2 may have got VMs")
		r.Host("h2").SetDown(false)
		pass(pollInterval + time.Second) // h3 has not changed, so nothing waits for it
		if s := r.vm("new"); s.Host == "" || s.MeshIPv4 == late.MeshIPv4 || s.PublicIPv4 == late.PublicIPv4 {
			t.Errorf("the new VM has %+v, and the unknown one %+v", s, late)
		}
	})
}

func TestRestoredServerStartsBeforeItsHosts(t *testing.T) {
	runRegion(t, []string{"h1", "h2"}, func(t *testing.T, r *region) {
		r.create("stays", "h1")
		restore := r.backUp()
		r.create("late", "h2")
		r.Host("h1").SetDown(true)
		r.Host("h2").SetDown(true)
		restore()
		pass(gracePeriod + pollInterval)
		r.setSpec("h2", atlasv1.HostSpec{Unschedulable: true}) // no write may hide what the database has lost
		for i := range 30 {
			atlastest.Edit(r.Region, atlas.Hosts, "h2", func(h *atlas.Host) { h.Labels["edit"] = fmt.Sprint(i) })
		}
		r.Host("h1").SetDown(false)
		pass(pollInterval + time.Second)
		wantWaiting(t, r.create("new", ""), atlasv1.StatePending, "host h2 may have got VMs")
	})
}

func TestRenewalWithAnotherPortIsNoEvidence(t *testing.T) {
	runRegion(t, []string{"h1"}, func(t *testing.T, r *region) {
		m := r.machines["h1"]
		subject := pki.Subject{Name: "h1", Role: pki.Node, Hosts: []string{m.Registration.Address.String()}}
		renewed := must(must(r.ca.load(t.Context())).signer.Sign(must(pki.ParseCSR([]byte(m.csr()))).PublicKey, subject, time.Now()))
		r.certificates["h1"] = string(renewed)
		m.Registration.APIPort++
		r.machines["h1"] = m
		r.announce("h1", 200, "")
		r.wantFinding("h1", "")
		wantWaiting(t, r.create("new", ""), atlasv1.StateRunning, "")
	})
}

func TestForeignPeersOfOneHostAreLimited(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		for round := range 2 {
			said := &testimony{host: "h1", roster: &roster{}}
			for i := range maxForeignPeers/2 + 1 {
				said.peers = append(said.peers, metalv1.Peer{Node: fmt.Sprintf("peer-%d-%d", round, i)})
			}
			if err := said.note(t.Context(), f.Store); err != nil {
				t.Fatal(err)
			}
		}
		if got := len(atlastest.List(f.Region, atlas.HostEvidence)); got != maxForeignPeers {
			t.Errorf("there is evidence of %d hosts, want %d", got, maxForeignPeers)
		}
	})
}

func TestInventedPeersCanBeDismissed(t *testing.T) {
	runRegion(t, []string{"h1", "h2"}, func(t *testing.T, r *region) {
		invent := func(name string) {
			r.stop()
			peer := metalv1.Peer{Node: name, PublicKey: name, Endpoint: "172.16.0.99:51820"}
			must(r.Host("h2").Client().Sync(t.Context(), metalv1.Sync{WireGuardPeers: []metalv1.Peer{peer}}))
			r.boot()
		}
		invent("first")
		wantWaiting(t, r.create("a", "h1"), atlasv1.StatePending, "which host h2 reports")
		r.choose("first", meta.ResolutionEnforce)
		invent("first")
		wantWaiting(t, r.create("b", "h1"), atlasv1.StateRunning, "")

		invent("second")
		r.call("DELETE /api/v1/hosts/h2", nil, 200, "")
		r.choose("second", meta.ResolutionEnforce)
		invent("third")
		wantWaiting(t, r.create("c", "h1"), atlasv1.StateRunning, "")
	})
}

func TestOnlyHostAnnouncesItself(t *testing.T) {
	runRegion(t, nil, func(t *testing.T, r *region) {
		restore := r.backUp()
		r.add("h1")
		r.create("web", "")
		restore()

		genuine := r.certificates["h1"]
		key := must(pki.ParseCSR([]byte(r.machines["h1"].csr()))).PublicKey
		subject := pki.Subject{Name: "h1", Role: pki.Node, Hosts: []string{"172.16.0.1"}}
		for _, forged := range [][]byte{
			must(must(pki.NewCA("other", time.Now())).Sign(key, subject, time.Now())),
			must(must(r.ca.load(t.Context())).signer.Issue(subject, time.Now())).Certificate,
		} {
			r.certificates["h1"] = string(forged)
			r.announce("h1", 403, "")
			r.wantFinding("h1", "")
		}
		r.certificates["h1"] = genuine
		r.announce("h1", 409, "")
		r.wantFinding("h1", meta.DifferenceUnknown)
		r.choose("h1", meta.ResolutionAccept)
		r.wantReady("h1", "")
		if unknown := r.host("h1").Status.UnknownVMs; len(unknown) != 1 {
			t.Errorf("unknown VMs = %+v", unknown)
		}
	})
}

func TestHostThatWasRemovedAfterBackup(t *testing.T) {
	for _, resolution := range []meta.Resolution{meta.ResolutionAccept, meta.ResolutionEnforce} {
		t.Run(string(resolution), func(t *testing.T) {
			runWithEitherKey(t, []string{"h1", "h2"}, func(t *testing.T, r *region) {
				restore := r.backUp()
				r.call("DELETE /api/v1/hosts/h2", nil, 200, "")
				pass(time.Second)
				release := r.holdPeers("h1")
				restore()
				r.wantFinding("h2", meta.DifferenceMissing)
				r.wantPeers("h2", "")
				r.wantReady("h2", atlas.ReasonHostDegraded)
				wantWaiting(t, r.create("new", "h2"), atlasv1.StatePending, "difference")
				release()

				r.choose("h2", resolution)
				r.stop()
				r.boot()
				r.wantFinding("h2", "")
				if resolution == meta.ResolutionAccept {
					r.wantPeers("h1", "")
					r.announce("h2", 403, "")
					return
				}
				r.wantPeers("h1", "h2[]")
				r.wantReady("h2", "")
			})
		})
	}
}

func TestHostThatRejoinedAfterBackup(t *testing.T) {
	for name, change := range map[string]func(*region, *machine){
		"address":  func(_ *region, m *machine) { m.Registration.Address = netip.MustParseAddr("172.17.0.9") },
		"mesh key": func(_ *region, m *machine) { m.Registration.MeshPublicKey = strings.Repeat("B", 42) + "A=" },
		"key": func(r *region, m *machine) {
			r.call("DELETE /api/v1/hosts/h2?force=true", nil, 200, "")
			m.key = must(pki.NewKey())
		},
	} {
		t.Run(name, func(t *testing.T) {
			runRegion(t, []string{"h1", "h2"}, func(t *testing.T, r *region) {
				r.create("a", "h1")
				r.create("b", "h2")
				restore := r.backUp()
				m := r.machines["h2"]
				change(r, &m)
				pass(time.Second)
				r.enroll(m)
				r.holdPeers("h1")
				restore()
				if f := r.wantFinding("h2", meta.DifferenceChanged); len(f.Fields) != 1 || len(f.Enforce.Consequences) != 1 {
					t.Errorf("finding = %+v", f)
				}
				r.choose("h2", meta.ResolutionAccept)
				r.wantFinding("h2", "")
				r.wantReady("h2", "")
				r.announce("h2", 200, "")
				if got := r.host("h2").Status.Registration; got != m.Registration {
					t.Errorf("registration = %+v, want %+v", got, m.Registration)
				}
			})
		})
	}
}

func TestDrainThatWasStoppedAfterBackup(t *testing.T) {
	for resolution, want := range map[meta.Resolution]string{meta.ResolutionAccept: "h1", meta.ResolutionEnforce: "h2"} {
		t.Run(string(resolution), func(t *testing.T) {
			runWithEitherKey(t, []string{"h1", "h2"}, func(t *testing.T, r *region) {
				r.create("web", "")
				r.stop()
				r.setSpec("h1", atlasv1.HostSpec{Drain: true})
				restore := r.backUp()
				r.setSpec("h1", atlasv1.HostSpec{})
				r.Host("h1").SetDown(true) // so that only the other host learns of it
				r.boot()
				r.Host("h1").SetDown(false)
				restore()
				pass(pollInterval)
				r.wantFinding("h1", meta.DifferenceChanged)
				if started := atlastest.List(r.Region, atlas.Migrations); len(started) > 0 {
					t.Fatalf("the drain has started: %+v", started[0])
				}
				r.choose("h1", resolution)
				pass(pollInterval)
				if r.wantFinding("h1", ""); r.vm("web").Host != want {
					t.Errorf("the VM is on %s, want %s", r.vm("web").Host, want)
				}
			})
		})
	}
}

func TestForgedPeersAffectOnlyTheirReporter(t *testing.T) {
	runRegion(t, []string{"h1", "h2", "h3", "gone"}, func(t *testing.T, r *region) {
		r.create("a", "h2")
		r.create("b", "h3")
		forged := r.Host("h1").LastSync() // it lists the host that is about to be removed
		r.call("DELETE /api/v1/hosts/gone", nil, 200, "")
		pass(time.Second)
		r.stop()
		stolen := []netip.Prefix{netip.MustParsePrefix("10.64.0.2/32")}
		forged.WireGuardPeers = append(forged.WireGuardPeers, metalv1.Peer{Node: "evil", PublicKey: "key", AllowedPrefixes: stolen})
		r.holdPeers("h2")
		for _, record := range []string{forged.Record, strings.ReplaceAll(forged.Record, `"gone"`, `"evil"`)} {
			forged.Record = record
			must(r.Host("h1").Client().Sync(t.Context(), forged))
			r.boot()
			r.wantFinding("gone", "")
			r.choose("evil", meta.ResolutionAccept)
			if f := r.wantFinding("evil", meta.DifferenceUnknown); f.Accept.Refusal == "" || !strings.Contains(f.Message, "host h1") {
				t.Errorf("finding = %+v", f)
			}
			r.stop()
		}
	})
}

func TestHostsJoinNewServerOneAtATime(t *testing.T) {
	runRegion(t, []string{"h1", "h2"}, func(t *testing.T, r *region) {
		r.create("a", "h1")
		r.create("b", "h2")
		r.stop()
		r.holdPeers("h1")
		r.holdPeers("h2")
		r.root = nil
		r.open(t.TempDir())
		r.install()
		r.boot()
		r.enroll(r.machines["h1"])
		r.wantFinding("h2", meta.DifferenceUnknown)
		r.enroll(r.machines["h2"])
		r.wantFinding("h2", "")
		for _, name := range []string{"h1", "h2"} {
			if unknown := r.host(name).Status.UnknownVMs; len(unknown) != 1 {
				t.Errorf("unknown VMs of %s = %+v", name, unknown)
			}
		}
	})
}
