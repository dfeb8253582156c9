package membership

import (
	"context"
	"log/slog"
	"os"
	"slices"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// history has the CAs e, which has expired, a, b, c and f, which is not valid yet, each the successor of the one
// before. It also has x, another successor of a, and z, which is unrelated.
type history struct {
	t   *testing.T
	cas map[rune]*pki.CA
}

var predecessors = map[rune]rune{'a': 'e', 'b': 'a', 'c': 'b', 'x': 'a', 'f': 'c'}

func newHistory(t *testing.T) history {
	h := history{t, map[rune]*pki.CA{}}
	for _, name := range "eabcfxz" {
		offset := map[rune]time.Duration{'e': -2 * pki.CAValidity, 'f': time.Hour}[name]
		ca, err := pki.NewCA(string(name), time.Now().Add(offset))
		check(t, err)
		h.cas[name] = ca
	}
	return h
}

func (h history) bundle(names string) (b pki.Bundle) {
	for _, name := range names {
		b = append(b, h.cas[name].X509())
	}
	return b
}

// offer makes s trust the named CAs, and sign with the first.
func (h history) offer(s *server, names string) {
	var endorsements []byte
	for name := rune(names[len(names)-1]); predecessors[name] != 0; name = predecessors[name] {
		endorsement, err := h.cas[predecessors[name]].Endorse(h.cas[name])
		check(h.t, err)
		endorsements = append(endorsement, endorsements...)
	}
	s.set(func() {
		s.ca = h.cas[rune(names[0])]
		s.others = h.bundle(names[1:])
		s.endorsements = string(endorsements)
	})
}

func (h history) wantTrusted(d Dir, names string) {
	h.t.Helper()
	got, err := d.loadTrust()
	check(h.t, err)
	if !slices.Equal(got.cas.Fingerprints(), h.bundle(names).Fingerprints()) {
		h.t.Errorf("the host does not trust exactly %q", names)
	}
}

func TestRenewalFollowsOnlyEndorsedCAs(t *testing.T) {
	const retired, unrelated = "has been replaced", "not signed by the regional CA or a successor"
	for _, test := range []struct{ name, trusted, offered, want string }{
		{"a rotation begins", "a", "ab", ""},
		{"it ends", "ab", "b", ""},
		{"the host missed it", "a", "b", ""},
		{"the old CA has expired", "e", "a", ""},
		{"the host missed two", "a", "c", ""},
		{"the host returns during the second", "a", "bc", ""},
		{"a restore after a rotation", "b", "a", retired},
		{"a restore during one", "ab", "a", retired},
		{"a backup from during one", "b", "ab", retired},
		{"a restore after two", "c", "a", retired},
		{"a thief of the old CA", "b", "x", unrelated},
		{"a thief during the rotation", "ab", "ax", unrelated},
		{"a stranger", "a", "z", unrelated},
		{"a stranger next to the real CA", "b", "zb", unrelated},
		{"a clock that is behind", "c", "cf", "check the clocks"},
	} {
		t.Run(test.name, func(t *testing.T) {
			h, s, d := newHistory(t), newServer(t), In(t.TempDir())
			h.offer(s, test.trusted)
			_, err := d.Join(t.Context(), s.request())
			check(t, err)
			h.offer(s, test.offered)
			err = d.renew(t.Context())
			if test.want == "" {
				check(t, err)
				h.wantTrusted(d, test.offered)
				return
			}
			wantError(t, err, test.want)
			h.wantTrusted(d, test.trusted)
			s.set(func() {
				if (s.proof != "") != (test.want == retired) {
					t.Errorf("proof sent to the server = %q", s.proof)
				}
			})
		})
	}
}

func TestJoinNeverReturnsToARetiredCA(t *testing.T) {
	h, s, d := newHistory(t), newServer(t), In(t.TempDir())
	r := s.request()
	join := func(offered string) error {
		h.offer(s, offered)
		_, err := d.Join(t.Context(), r)
		return err
	}
	check(t, join("a"))
	r.VMs = 1
	check(t, join("b")) // a successor needs no force
	wantError(t, join("x"), "--force")
	r.Force = true
	wantError(t, join("a"), "freehold rotate region-ca")
	wantError(t, join("ax"), "freehold rotate region-ca")
	h.wantTrusted(d, "b")
	check(t, join("x"))
	h.wantTrusted(d, "x")
}

func TestKeeperCompletesAnInterruptedRenewal(t *testing.T) {
	h, s, d := newHistory(t), newServer(t), In(t.TempDir())
	h.offer(s, "a")
	_, err := d.Join(t.Context(), s.request())
	check(t, err)
	check(t, os.WriteFile(d.Files().CA, h.bundle("b").PEM(), 0o600)) // killed after the first write
	credentials, err := pki.Load(d.Files())
	check(t, err)
	k := NewKeeper(d, credentials)
	if report := k.Report(); report.Issuer != "" {
		t.Errorf("report = %+v, want no trusted issuer", report)
	}
	await := func(ca string, failing bool) {
		t.Helper()
		wait.Until(t, "the host reports "+ca, func() (*metalv1.HostCredentials, bool) {
			report := k.Report()
			return report, report.Issuer == h.bundle(ca).Fingerprints()[0] && (report.RenewalError != "") == failing
		})
	}
	h.offer(s, "b")
	testkit.Run(t, func(ctx context.Context) error {
		return k.Run(ctx, slog.New(slog.DiscardHandler), func() time.Duration { return 0 })
	})
	await("b", false)
	h.offer(s, "z")
	k.Renew(metalv1.CredentialsRenewal{})
	await("b", true)
	h.offer(s, "c")
	k.Renew(metalv1.CredentialsRenewal{})
	await("c", false)
}
