package hosts

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/pki"
)

// runWithEitherKey runs test twice. The second time, a restored server cannot verify the hosts' records.
func runWithEitherKey(t *testing.T, hosts []string, test func(*testing.T, *region)) {
	t.Run("same key", func(t *testing.T) { runRegion(t, hosts, test) })
	t.Run("new key", func(t *testing.T) {
		runRegion(t, hosts, func(t *testing.T, r *region) {
			r.rekey = true
			test(t, r)
		})
	})
}

func (r *region) remove(host string) {
	r.call("DELETE /api/v1/hosts/"+host+"?force=true", nil, 200, "")
	pass(time.Second)
}

// forge gives a host a record that the server's key has not signed.
func (r *region) forge(host string, content roster) {
	sync := r.Host(host).LastSync()
	sync.Record = must(atlas.RecordKeys{Current: []byte("leaked")}.Encode(content))
	must(r.Host(host).Client().Sync(r.t.Context(), sync))
}

func TestUnverifiedJoinKeepsItsPeersUntilItIsRepeated(t *testing.T) {
	for name, change := range map[string]func(*region, *machine){
		"address":  func(_ *region, m *machine) { m.Registration.Address = netip.MustParseAddr("172.17.0.9") },
		"mesh key": func(_ *region, m *machine) { m.Registration.MeshPublicKey = strings.Repeat("B", 42) + "A=" },
		"key": func(r *region, m *machine) {
			r.remove("h2")
			m.key = must(pki.NewKey())
			m.Registration.MeshPort++
		},
	} {
		t.Run(name, func(t *testing.T) {
			runRegion(t, []string{"h1", "h2"}, func(t *testing.T, r *region) {
				r.create("a", "h1")
				r.create("b", "h2")
				r.rekey = true
				restore := r.backUp()
				m := r.machines["h2"]
				change(r, &m)
				r.enroll(m)
				release := r.holdPeers("h1")
				restore()
				r.stop()
				r.boot()
				if name != "mesh key" {
					r.announce("h2", 409, "")
				}
				r.choose("h2", meta.ResolutionAccept)
				if f := r.wantFinding("h2", meta.DifferenceChanged); !strings.Contains(f.Accept.Refusal, "unverified record") {
					t.Errorf("finding = %+v", f)
				}
				if name == "key" {
					release()
					r.remove("h2")
				}
				r.enroll(m)
				pass(pollInterval)
				r.wantFinding("h2", "")
				r.wantReady("h2", "")
				r.wantPeers("h1", "h2[10.64.0.2]")
				wantWaiting(t, r.create("new", ""), atlasv1.StateRunning, "")
			})
		})
	}
}

func TestUnverifiedJoinUnderNameThatWasRemovedBeforeBackup(t *testing.T) {
	runRegion(t, []string{"h1", "h2"}, func(_ *testing.T, r *region) {
		r.remove("h2")
		r.rekey = true
		restore := r.backUp()
		r.enroll(r.machines["h2"])
		restore()
		r.wantFinding("h2", meta.DifferenceUnknown)
		r.wantPeers("h1", "h2[]")
		r.choose("h2", meta.ResolutionEnforce)
		r.wantFinding("h2", "")
		r.wantPeers("h1", "")
	})
}

func TestUnverifiedRemovalOutlastsRestoresAndForgeries(t *testing.T) {
	runRegion(t, []string{"h1", "h2"}, func(_ *testing.T, r *region) {
		r.rekey = true
		first, second := r.backUp(), r.backUp()
		cordoned := entryOf(r.host("h2"))
		r.remove("h2")
		r.holdPeers("h1")
		first()
		cordoned.RegisteredAt = time.Now().Add(time.Hour)
		cordoned.Spec.Unschedulable = true
		r.forge("h2", roster{Hosts: map[string]*atlas.HostEntry{"h2": cordoned}})
		second()
		r.wantFinding("h2", meta.DifferenceMissing)
	})
}

func TestForgedRecordOnlyRaisesQuestions(t *testing.T) {
	runRegion(t, []string{"h1", "h2", "h3", "h4"}, func(t *testing.T, r *region) {
		r.create("a", "h2")
		r.create("b", "h3")
		r.stop()
		future := time.Now().AddDate(100, 0, 0)
		moved, unchanged := entryOf(r.host("h3")), entryOf(r.host("h4"))
		registeredAt := unchanged.RegisteredAt
		moved.RegisteredAt, unchanged.RegisteredAt = future, future
		moved.API = netip.MustParseAddrPort("172.17.0.9:1")
		r.forge("h1", roster{Removed: removals{"h2": future}, Hosts: map[string]*atlas.HostEntry{"h1": nil, "h3": moved, "h4": unchanged}})
		r.holdPeers("h2")
		r.holdPeers("h3")
		r.boot()
		r.wantReady("h2", "")
		r.wantFinding("h3", meta.DifferenceChanged)
		if f := r.wantFinding("h2", meta.DifferenceMissing); !strings.Contains(f.Message, "host h1 has a record that cannot be verified") {
			t.Errorf("finding = %+v", f)
		}
		if r.wantFinding("h4", ""); !r.host("h4").Status.RegisteredAt.Equal(registeredAt) {
			t.Error("the record has changed h4")
		}
		signed := func(sync metalv1.Sync) (content roster, ok bool) {
			ok = r.config().RosterKeys.Decode(sync.Record, &content)
			return content, ok
		}
		if got, ok := signed(r.Host("h4").LastSync()); !ok || len(got.Removed) > 0 || got.Hosts["h3"].API == moved.API {
			t.Errorf("the server has signed %+v", got)
		}

		for _, name := range []string{"h2", "h3"} {
			r.choose(name, meta.ResolutionEnforce)
			if r.wantFinding(name, ""); r.host(name).Status.RegisteredAt.After(time.Now()) {
				t.Errorf("%s has taken the time of the record", name)
			}
		}
		if _, ok := signed(r.Host("h1").LastSync()); !ok {
			t.Error("h1 still has the forged record")
		}
	})
}

func TestForgedJoinCannotKeepRemovedHostOnAnother(t *testing.T) {
	runWithEitherKey(t, []string{"h1", "h2", "h3"}, func(_ *testing.T, r *region) {
		forged, missed := r.Host("h1").LastSync(), r.Host("h3").LastSync()
		entry := entryOf(r.host("h2"))
		r.remove("h2")
		restore := r.backUp()
		r.stop()
		must(r.Host("h3").Client().Sync(r.t.Context(), missed)) // as if it had been offline
		must(r.Host("h1").Client().Sync(r.t.Context(), forged))
		entry.RegisteredAt = time.Now()
		r.forge("h1", roster{Hosts: map[string]*atlas.HostEntry{"h2": entry}})
		restore()
		r.wantFinding("h2", meta.DifferenceUnknown)
		r.wantPeers("h3", "h1[]")
	})
}
