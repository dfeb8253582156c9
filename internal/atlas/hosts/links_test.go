package hosts

import (
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
)

// wantMesh checks the reason of a host's MeshConnected condition, and returns the message.
func (f *fixture) wantMesh(name, reason string) string {
	f.t.Helper()
	s := meta.Summary{Health: meta.HealthHealthy}
	summarize(&atlasv1.Host{Status: f.host(name).Status}, &s)
	if s.Reason != reason || (s.Health == meta.HealthWarning) != (reason != "") {
		f.t.Fatalf("host %s: summary is %+v, want reason %q", name, s, reason)
	}
	return s.Message
}

func TestBrokenLinks(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1", "h2", "h3")
		stop := f.start()
		f.Host("h1").SetSilentPeers("h1", "h2", "h3", "stranger")
		revision := f.Revision()
		pass(5 * time.Minute)
		if f.Revision() != revision {
			t.Fatal("the claim of one host changed a status")
		}

		f.Host("h2").SetSilentPeers("h1")
		pass(2 * pollInterval)
		want := "h2 (" + f.Host("h2").Registration.Address.String() + ", UDP port 51820)"
		if got := f.wantMesh("h1", reasonPeersUnreachable); !strings.Contains(got, want) {
			t.Errorf("message %q lacks %q", got, want)
		}
		f.wantMesh("h3", "")
		f.wantReady("h1", "")

		f.Host("h3").SetSilentPeers("h1")
		pass(2 * pollInterval)
		f.wantMesh("h1", reasonIsolated)
		f.wantReady("h1", atlas.ReasonHostDegraded)
		for _, name := range []string{"h2", "h3"} {
			f.wantMesh(name, reasonPeersUnreachable)
			f.wantReady(name, "")
		}

		revision = f.Revision()
		stop()
		f.start()
		pass(5 * time.Minute)
		if f.Revision() != revision {
			t.Error("a restart of the server changed a status")
		}

		f.Host("h3").SetDown(true)
		pass(time.Minute)
		f.wantMesh("h3", "")
		f.wantReady("h1", "")
		f.wantReady("h2", "")

		f.Host("h1").SetSilentPeers("h3")
		pass(2 * pollInterval)
		f.wantMesh("h1", "")
		f.wantMesh("h2", "")
	})
}

func TestLinksHaveTimeToReconnect(t *testing.T) {
	for name, begin := range map[string]func(f *fixture, stopServer func()) (end func()){
		"host down": func(f *fixture, _ func()) func() {
			f.Host("h2").SetDown(true)
			return func() { f.Host("h2").SetDown(false) }
		},
		"host fault": func(f *fixture, _ func()) func() {
			f.Host("h2").SetFaults("the uplink is down")
			return func() { f.Host("h2").SetFaults() }
		},
		"server down": func(f *fixture, stopServer func()) func() {
			stopServer()
			return func() { f.start() }
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(_ *testing.T, f *fixture) {
				wantNoAlarm := func(d time.Duration) {
					for range d / time.Second {
						f.wantMesh("h1", "")
						f.wantMesh("h2", "")
						pass(time.Second)
					}
				}
				f.addHosts("h1", "h2")
				f.Host("h2").SetSilentPeers("h1") // an idle link
				stop := f.start()
				wantNoAlarm(2 * time.Minute)
				end := begin(f, stop)
				wantNoAlarm(35 * time.Second) // the last keepalive may be 25 seconds old
				f.Host("h1").SetSilentPeers("h2")
				wantNoAlarm(2 * time.Minute)
				end()
				wantNoAlarm(time.Minute)
				pass(time.Minute)
				f.wantMesh("h1", reasonPeersUnreachable)
			})
		})
	}
}
