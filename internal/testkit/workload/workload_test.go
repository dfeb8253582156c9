package workload_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/workload"
	"freehold.dev/freehold/internal/testkit/workload/records"
)

// system is the real service, behind a network and a status that a test controls.
type system struct {
	path                       string
	mux                        *http.ServeMux
	down, notReady, statusDown atomic.Bool
}

func (s *system) RoundTrip(r *http.Request) (*http.Response, error) {
	if s.down.Load() {
		<-r.Context().Done()
		return nil, r.Context().Err()
	}
	w := httptest.NewRecorder()
	s.mux.ServeHTTP(w, r)
	return w.Result(), nil
}

func (s *system) ready(context.Context) (bool, error) {
	if s.statusDown.Load() {
		return false, errors.New("the server is down")
	}
	return !s.notReady.Load(), nil
}

func (s *system) start(t *testing.T) *workload.Client {
	return workload.Start(t, workload.HTTP{URL: "http://service", Client: &http.Client{Transport: s}}, s.ready)
}

// during sets flag for the duration d.
func during(flag *atomic.Bool, d time.Duration) {
	flag.Store(true)
	<-time.After(d)
	flag.Store(false)
}

func TestEachCheckCanFail(t *testing.T) {
	limits := workload.Limits{Interruption: 5 * time.Minute}
	for name, c := range map[string]struct {
		fault                 func(*testing.T, *system)
		interruption, asReady time.Duration
		// want is part of the only error, or empty.
		want string
	}{
		"no fault": {fault: func(*testing.T, *system) {}},
		"records are lost": {
			fault: func(t *testing.T, s *system) {
				if err := os.Truncate(s.path, int64(len("\n1\n"))); err != nil {
					t.Fatal(err)
				}
			},
			want: "1 acknowledged records are missing, starting with [2]",
		},
		"a long outage is reported": {
			fault: func(_ *testing.T, s *system) {
				s.down.Store(true)
				<-time.After(20 * time.Second)
				during(&s.notReady, 340*time.Second)
				s.down.Store(false)
			},
			interruption: 6 * time.Minute, asReady: 20 * time.Second, want: "was interrupted for 6m",
		},
		"an outage is not reported": {
			fault:        func(_ *testing.T, s *system) { during(&s.down, 90*time.Second) },
			interruption: 90 * time.Second, asReady: 90 * time.Second, want: "while it was Ready",
		},
		"the status flaps during an outage": {
			fault: func(_ *testing.T, s *system) {
				s.down.Store(true)
				for range 3 {
					<-time.After(30 * time.Second)
					during(&s.notReady, 10*time.Second)
				}
				s.down.Store(false)
			},
			interruption: 2 * time.Minute, asReady: 90 * time.Second, want: "while it was Ready",
		},
		"the status is unavailable during an outage": {
			fault: func(_ *testing.T, s *system) {
				s.statusDown.Store(true)
				during(&s.down, 90*time.Second)
			},
			interruption: 90 * time.Second, asReady: 90 * time.Second, want: "while it was Ready",
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				s := &system{path: filepath.Join(t.TempDir(), "records"), mux: http.NewServeMux()}
				records.Register(s.mux, s.path)
				client := s.start(t)
				c.fault(t, s)
				client.AwaitWrite()
				report := client.Stop()
				const tolerance = 3 * time.Second // a write that times out
				if (report.Interruption-c.interruption).Abs() > tolerance || (report.FailingWhileReady-c.asReady).Abs() > tolerance {
					t.Errorf("%s; want %s and %s", report, c.interruption, c.asReady)
				}
				var got string
				if err := report.Check(limits); err != nil {
					got = err.Error()
				}
				if (got == "") != (c.want == "") || !strings.Contains(got, c.want) || strings.Contains(got, "\n") {
					t.Errorf("Check = %q, want only %q", got, c.want)
				}
			})
		})
	}
}

func TestEarlierRecordsDoNotHideLosses(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := &system{path: filepath.Join(t.TempDir(), "records"), mux: http.NewServeMux()}
		records.Register(s.mux, s.path)
		s.start(t).Finish(workload.Limits{})
		earlier, err := os.ReadFile(s.path)
		if err != nil {
			t.Fatal(err)
		}
		client := s.start(t)
		if err := os.WriteFile(s.path, earlier, 0o644); err != nil {
			t.Fatal(err)
		}
		if report := client.Stop(); len(report.Missing) == 0 {
			t.Errorf("after a rollback of the disk: %s", report)
		}
	})
}

func TestRecordMustBeOnAllDisks(t *testing.T) {
	s, volume := &system{mux: http.NewServeMux()}, http.NewServeMux()
	records.Register(s.mux, filepath.Join(t.TempDir(), "records"))
	records.Register(volume, filepath.Join(t.TempDir(), "records"))
	s.mux.Handle("/volumes/data/", http.StripPrefix("/volumes/data", volume))
	all := workload.OnDisks(workload.HTTP{URL: "http://service", Client: &http.Client{Transport: s}}, "data")
	if err := errors.Join(all[0].Write(t.Context(), 1), all.Write(t.Context(), 2), all[1].Write(t.Context(), 3)); err != nil {
		t.Fatal(err)
	}
	if stored, err := all.Stored(t.Context()); err != nil || len(stored) != 1 || stored[0] != 2 {
		t.Errorf("Stored = %v, %v; want only record 2", stored, err)
	}
}
