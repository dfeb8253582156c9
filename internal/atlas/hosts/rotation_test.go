package hosts

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit"
)

// certified is a region whose simulated hosts have credentials. A request fails whenever a TLS handshake would.
type certified struct {
	*fixture
	stop func()

	mu    sync.Mutex
	hosts map[string]*holder
	// refusals counts the failed handshakes with each host, of the server and of the other hosts that are online.
	refusals map[string]int
}

type holder struct {
	machine
	metalv1.HostCredentials
	issued           atlasv1.Certificates
	offline, blocked bool
	// configuredUnder has the CAs that the host trusted when it last got its peers and keys.
	configuredUnder []string
}

func (h *holder) adopt(issued atlasv1.Certificates) {
	cas := must(pki.ParseBundle([]byte(issued.CA)))
	c := must(pki.ParseCertificate([]byte(issued.Certificate)))
	h.issued = issued
	h.Trusted = cas.Fingerprints()
	h.Issuer = pki.Fingerprint(cas.IssuerOf(c))
	h.ExpiresAt = c.NotAfter
	h.RenewalError = ""
}

func runCertified(t *testing.T, test func(*testing.T, *certified)) {
	t.Helper()
	run(t, func(t *testing.T, f *fixture) {
		r := &certified{fixture: f, hosts: map[string]*holder{}, refusals: map[string]int{}}
		r.boot()
		r.add("h1")
		r.add("h2")
		pass(time.Second)
		test(t, r)
	})
}

func (r *certified) boot() {
	must(r.ca.load(r.t.Context()))
	config := r.config()
	config.CA = r.ca
	config.Connect = func(host *atlas.Host) *metal.Client {
		return metal.New("https://"+host.Name, &http.Client{Transport: transportFunc(func(req *http.Request) (*http.Response, error) {
			return r.roundTrip(host.Name, req)
		})})
	}
	stopRotator := r.Run(r.rotator.Add)
	stopSyncer := testkit.Run(r.t, NewSyncer(config).Run)
	r.stop = func() {
		stopRotator()
		stopSyncer()
	}
}

// restart starts the server anew on a copy of the database in dir.
func (r *certified) restart(dir string) {
	r.stop()
	r.open(r.copyDatabase(dir))
	r.boot()
}

func (r *certified) copyDatabase(dir string) string {
	copied := r.t.TempDir()
	if err := sqlite.Snapshot(r.t.Context(), filepath.Join(dir, "store.db"), filepath.Join(copied, "store.db")); err != nil {
		r.t.Fatal(err)
	}
	return copied
}

func (r *certified) add(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := &holder{machine: r.machine(name)}
	h.adopt(r.admit(h.machine))
	r.hosts[name] = h
}

func (r *certified) edit(name string, edit func(*holder)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	edit(r.hosts[name])
}

func (r *certified) roundTrip(name string, req *http.Request) (*http.Response, error) {
	h, err := r.handshake(name)
	if err != nil {
		return nil, err
	}
	response := httptest.NewRecorder()
	if req.URL.Path == "/v1/credentials/renew" {
		r.renewAsAsked(name, decode[metalv1.CredentialsRenewal](must(io.ReadAll(req.Body))))
		return response.Result(), nil
	}
	resp, err := r.Host(name).RoundTrip(req)
	if err != nil || !slices.Contains([]string{"/v1/host", "/v1/sync"}, req.URL.Path) {
		return resp, err
	}
	defer resp.Body.Close()
	if req.URL.Path == "/v1/sync" {
		r.edit(name, func(h *holder) { h.configuredUnder = h.Trusted })
	}
	report := decode[metalv1.HostReport](must(io.ReadAll(resp.Body)))
	report.Credentials = &h.HostCredentials
	_, _ = response.Write(must(json.Marshal(report)))
	return response.Result(), nil
}

func (r *certified) handshake(name string) (holder, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := r.hosts[name]
	if h.offline {
		return *h, errors.New("connection refused")
	}
	for _, peer := range r.hosts {
		if !peer.offline && !slices.Contains(h.Trusted, peer.Issuer) {
			r.refusals[name]++
		}
	}
	if !slices.Contains(r.ca.loaded.Load().bundle.Fingerprints(), h.Issuer) {
		r.refusals[name]++
		return *h, &tls.CertificateVerificationError{Err: errors.New("unknown authority")}
	}
	return *h, nil
}

func (r *certified) renewAsAsked(name string, request metalv1.CredentialsRenewal) {
	var h holder
	r.edit(name, func(current *holder) { h = *current })
	body := must(json.Marshal(atlasv1.RenewRequest{CSR: h.csr(), Certificate: h.issued.Certificate, APIPort: h.Registration.APIPort}))
	req := httptest.NewRequestWithContext(context.Background(), http.MethodPost, atlasv1.RenewPath, strings.NewReader(string(body)))
	req.Header.Set("Content-Type", "application/json")
	response := httptest.NewRecorder()
	if !h.blocked {
		r.handler.ServeHTTP(response, req)
	}
	r.edit(name, func(h *holder) {
		if request.CloseOldConnections {
			h.OldConnections = 0
		}
		if h.blocked || response.Code != http.StatusOK {
			h.RenewalError = "no route to the server"
			return
		}
		h.adopt(decode[atlasv1.Certificates](response.Body.Bytes()))
	})
}

func (r *certified) rotate(options atlasv1.CARotationOptions) {
	r.t.Helper()
	r.call("POST "+atlasv1.RotateRegionCAPath, options, 202, "")
}

// wantPhase checks the phase of the rotation, and that the description of the CA mentions text.
func (r *certified) wantPhase(phase atlasv1.CAPhase, text string) atlasv1.RegionCA {
	r.t.Helper()
	ca := decode[atlasv1.RegionCA](r.call("GET "+atlasv1.RegionCAPath, nil, 200, text))
	if ca.Rotation.Phase != phase {
		r.t.Fatalf("phase %s, want %s; pending: %+v", ca.Rotation.Phase, phase, ca.Pending)
	}
	return ca
}

// wantRotated checks that every host uses only the new CA, and that no handshake has ever failed.
func (r *certified) wantRotated(old string) {
	r.t.Helper()
	ca := r.wantPhase(atlasv1.CAComplete, "")
	r.mu.Lock()
	defer r.mu.Unlock()
	for name, h := range r.hosts {
		if ca.Fingerprint == old || h.Issuer != ca.Fingerprint || len(h.Trusted) != 1 {
			r.t.Errorf("host %s has %+v; the CA was %s and is %s", name, h.HostCredentials, old, ca.Fingerprint)
		}
		if !slices.Equal(h.configuredUnder, h.Trusted) {
			r.t.Errorf("host %s keeps a configuration that the holder of the old CA may have sent", name)
		}
	}
	if len(r.refusals) > 0 || len(ca.Pending) > 0 {
		r.t.Errorf("failed handshakes: %v; pending: %+v", r.refusals, ca.Pending)
	}
}

func (r *certified) fingerprint() string { return pki.Fingerprint(r.ca.loaded.Load().signer.X509()) }

func (r *certified) wantWarning(text string) {
	r.t.Helper()
	_, err := r.rotator.Health(r.t.Context())
	if (err == nil) != (text == "") || (err != nil && !strings.Contains(err.Error(), text)) {
		r.t.Fatalf("health: %v, want %q", err, text)
	}
}

func TestRotationSurvivesRestartsAndJoins(t *testing.T) {
	for delay := time.Duration(0); delay <= 12*time.Second; delay += 2 * time.Second {
		runCertified(t, func(t *testing.T, r *certified) {
			old := r.fingerprint()
			r.rotate(atlasv1.CARotationOptions{})
			r.rotate(atlasv1.CARotationOptions{}) // continues the first
			r.edit("h2", func(h *holder) { h.blocked = true })
			pass(delay) // h1 runs ahead, but the rotation must not
			r.edit("h2", func(h *holder) { h.blocked = false })
			r.restart(r.dir)
			pass(delay)
			r.add("h3")
			r.restart(r.dir)
			pass(time.Minute)
			r.wantRotated(old)
			if a := r.ca.loaded.Load(); a.Previous != nil || len(must(pki.ParseBundle([]byte(a.Endorsements)))) != 1 {
				t.Error("the old key was kept, or there were several rotations")
			}
		})
	}
}

func TestRotationWithoutHosts(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		r := &certified{fixture: f}
		must(r.ca.edit(t.Context(), func(_ store.Reader, a *authorities) error { return a.begin(atlasv1.CARotationOptions{}) }))
		r.boot()
		pass(time.Second)
		r.wantPhase(atlasv1.CAComplete, "")
	})
}

func TestRotationSkipsOnlyOfflineHosts(t *testing.T) {
	runCertified(t, func(t *testing.T, r *certified) {
		old := r.fingerprint()
		r.edit("h1", func(h *holder) { h.blocked = true })
		r.edit("h2", func(h *holder) { h.offline = true })
		r.rotate(atlasv1.CARotationOptions{})
		pass(time.Minute)
		r.wantPhase(atlasv1.CATrusting, "finish without it with --skip-offline")
		r.wantWarning("")
		r.rotate(atlasv1.CARotationOptions{SkipOffline: true})
		pass(rotationPatience)
		r.wantPhase(atlasv1.CATrusting, "cannot renew its certificate: no route")
		r.wantWarning("is waiting for h1;")
		r.wantReady("h1", "")

		r.edit("h1", func(h *holder) { h.blocked = false })
		pass(2 * time.Minute)
		if ca := r.wantPhase(atlasv1.CAComplete, "may trust the old CA"); len(ca.Pending) != 1 || !ca.Pending[0].Skipped {
			t.Errorf("pending = %+v, want h2", ca.Pending)
		}
		r.wantWarning("")
		r.renewAsAsked("h2", metalv1.CredentialsRenewal{}) // as metald does when nobody polls it
		r.edit("h2", func(h *holder) { h.offline = false })
		pass(2 * pollInterval)
		r.wantReady("h2", "")
		r.wantRotated(old)
	})
}

func TestRotationWaitsForTransfers(t *testing.T) {
	runCertified(t, func(_ *testing.T, r *certified) {
		old := r.fingerprint()
		r.rotate(atlasv1.CARotationOptions{SkipOffline: true})
		r.edit("h1", func(h *holder) { h.OldConnections = 2 })
		pass(10 * time.Minute)
		r.wantPhase(atlasv1.CARetiring, "--interrupt-transfers")
		r.rotate(atlasv1.CARotationOptions{InterruptTransfers: true})
		pass(2 * pollInterval)
		r.wantRotated(old)
	})
}

func TestRetiredCAProvesNoJoin(t *testing.T) {
	runCertified(t, func(_ *testing.T, r *certified) {
		ghost := r.machine("ghost")
		announce := func(ca *pki.CA, status int) {
			subject := pki.Subject{Name: "ghost", Role: pki.Node, Hosts: []string{ghost.Registration.Address.String()}}
			forged := must(ca.Sign(must(pki.ParseCSR([]byte(ghost.csr()))).PublicKey, subject, time.Now().Add(-time.Hour)))
			r.call("POST "+atlasv1.RenewPath, atlasv1.RenewRequest{CSR: ghost.csr(), Certificate: string(forged), APIPort: 9000}, status, "")
		}
		leaked := r.ca.loaded.Load().signer
		r.rotate(atlasv1.CARotationOptions{})
		pass(time.Minute)
		announce(leaked, 403)
		announce(r.ca.loaded.Load().signer, 409)
	})
}

func TestRestoredServerLearnsThatItsCAWasReplaced(t *testing.T) {
	runCertified(t, func(t *testing.T, r *certified) {
		backup, leaked := r.copyDatabase(r.dir), r.fingerprint()
		present := func(endorsement string) {
			r.call("POST "+atlasv1.RenewPath, atlasv1.RenewRequest{CSR: r.hosts["h1"].csr(), Endorsement: endorsement}, 200, "")
		}
		r.rotate(atlasv1.CARotationOptions{})
		genuine := r.ca.loaded.Load().Endorsements
		present(genuine) // this server knows of that rotation
		r.wantWarning("")
		pass(time.Minute)

		r.restart(backup)
		stranger := must(pki.NewCA("other", time.Now()))
		present(string(must(stranger.Endorse(must(pki.NewCA("next", time.Now()))))))
		present(r.hosts["h1"].issued.Certificate)
		present("garbage")
		r.wantWarning("")
		present(genuine)
		r.restart(r.dir)
		r.wantWarning("the database is older than a rotation")

		r.rotate(atlasv1.CARotationOptions{SkipOffline: true})
		pass(time.Minute)
		r.wantReady("h1", reasonUntrusted)
		if r.wantPhase(atlasv1.CAComplete, "").Fingerprint == leaked {
			t.Error("the server kept the leaked CA")
		}
		r.wantWarning("")
		r.edit("h1", func(h *holder) { h.adopt(r.admit(h.machine)) })
		pass(2 * pollInterval)
		r.wantReady("h1", "")
	})
}

func TestExpiringCAIsReported(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		r := &certified{fixture: f}
		expireIn := func(d time.Duration) {
			must(r.ca.edit(t.Context(), func(_ store.Reader, a *authorities) (err error) {
				a.Pair, err = must(pki.NewCA("old", time.Now().Add(d-pki.CAValidity))).PEM()
				return err
			}))
		}
		expireIn(caWarningPeriod + time.Hour)
		r.wantWarning("")
		pass(2 * time.Hour)
		r.wantWarning("expires on")
		expireIn(-time.Hour)
		r.wantWarning("expired on")
		r.boot()
		r.rotate(atlasv1.CARotationOptions{})
		pass(time.Second)
		r.wantWarning("")
	})
}

func TestFailingRenewalsNeedAttention(t *testing.T) {
	run(t, func(t *testing.T, _ *fixture) {
		var host atlasv1.Host
		credentials := &metalv1.HostCredentials{ExpiresAt: newExpiry()}
		want := func(reason string) {
			t.Helper()
			reported(&metalv1.HostReport{Credentials: credentials}, nil)(&host.Status)
			s := meta.Summary{Health: meta.HealthHealthy}
			summarize(&host, &s)
			if s.Reason != reason || (s.Health == meta.HealthWarning) != (reason != "") || !atlas.IsTrue(host.Status.Readiness, meta.ConditionReady) {
				t.Fatalf("summary = %+v, want %q of a ready host", s, reason)
			}
		}
		credentials.RenewalError = "connection refused"
		want("")
		pass(renewalPatience)
		want(reasonRenewalFailing)
		credentials.RenewalError = ""
		want("")
	})
}
