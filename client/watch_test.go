package client_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

func putMachine(t *testing.T, s *servertest.Server, name, tenant string, stage cloudv1.Stage) {
	servertest.Put(t, s, cloud.Machines, name, func(m *cloud.Machine) {
		m.Labels, m.Status.Stage = nil, stage
		if tenant != "" {
			m.Labels = map[string]string{cloudv1.LabelTenant: tenant}
		}
	})
}

// missChanges disconnects the watch, calls change, and makes the server refuse to resume, as it
// does after a compaction. It must run in a bubble.
func missChanges(t *testing.T, s *servertest.Server, change func()) {
	t.Helper()
	resume := make(chan struct{})
	defer close(resume)
	synctest.Wait()
	s.Intercept(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		<-resume
		s.Intercept(nil)
		query := r.URL.Query()
		query.Set("resourceVersion", "1000000") // not in the change log
		r.URL.RawQuery = query.Encode()
		next.ServeHTTP(w, r)
	})
	s.CancelRequests()
	synctest.Wait()
	change()
}

// follower receives the events of a watch as text, such as "ADDED m1 ready".
type follower struct {
	events chan string
	err    chan error
}

func follow(t *testing.T, r client.Collection[cloudv1.MachineSpec, cloudv1.MachineStatus], o client.WatchOptions) follower {
	ctx, cancel := context.WithCancel(t.Context())
	t.Cleanup(cancel)
	f := follower{make(chan string, 1000), make(chan error, 1)}
	go func() {
		defer close(f.events)
		for e, err := range r.Watch(ctx, o) {
			if err != nil {
				f.err <- err
				return
			}
			if e.Type == meta.Bookmark {
				f.events <- meta.Bookmark
				continue
			}
			f.events <- fmt.Sprintf("%s %s %s", e.Type, e.Object.Metadata.Name, e.Object.Status.Stage)
		}
		f.err <- nil
	}()
	return f
}

func (f follower) expect(t *testing.T, want ...string) {
	t.Helper()
	var got []string
	for range want {
		e := wait.Receive(t, fmt.Sprintf("events %q; got %q", want, got), f.events)
		if e == "" {
			t.Fatalf("the watch ended: %v; after %q", <-f.err, got)
		}
		got = append(got, e)
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Fatal(diff)
	}
}

func (f follower) ends(t *testing.T) error {
	t.Helper()
	return wait.Receive(t, "the watch ends", f.err)
}

func TestWatch(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := servertest.NewInMemory(t)
		putMachine(t, s, "m1", "", cloudv1.StageInitializing)
		f := follow(t, client.Machines(s.Admin), client.WatchOptions{})
		f.expect(t, "ADDED m1 initializing", "BOOKMARK")
		putMachine(t, s, "m2", "", cloudv1.StageReady)
		putMachine(t, s, "m1", "", cloudv1.StageReady)
		servertest.Remove(t, s, cloud.Machines, "m2")
		f.expect(t, "ADDED m2 ready", "MODIFIED m1 ready", "DELETED m2 ready")
	})
}

func TestWatchResumes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := servertest.NewInMemory(t)
		putMachine(t, s, "m1", "", cloudv1.StageInitializing)
		f := follow(t, client.Machines(s.Admin), client.WatchOptions{})
		f.expect(t, "ADDED m1 initializing", "BOOKMARK")
		s.FailNext(503, 0, 0)
		s.CancelRequests()
		putMachine(t, s, "m1", "", cloudv1.StageInstalling)
		putMachine(t, s, "m1", "", cloudv1.StageReady)
		f.expect(t, "MODIFIED m1 installing", "MODIFIED m1 ready")
	})
}

func TestWatchRelistsAfterCompaction(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := servertest.NewInMemory(t)
		putMachine(t, s, "m1", "", cloudv1.StageInitializing)
		putMachine(t, s, "m2", "", cloudv1.StageInitializing)
		f := follow(t, client.Machines(s.Admin), client.WatchOptions{})
		f.expect(t, "ADDED m1 initializing", "ADDED m2 initializing", "BOOKMARK")
		missChanges(t, s, func() {
			putMachine(t, s, "m2", "", cloudv1.StageReady)
			putMachine(t, s, "m3", "", cloudv1.StageReady)
			servertest.Remove(t, s, cloud.Machines, "m1")
		})
		f.expect(t, "MODIFIED m2 ready", "ADDED m3 ready", "DELETED m1 initializing", "BOOKMARK")
		putMachine(t, s, "m3", "", cloudv1.StageOff)
		f.expect(t, "MODIFIED m3 off")
	})
}

func TestWatchReportsRevertedObjects(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := servertest.NewInMemory(t)
		putMachine(t, s, "m1", "", cloudv1.StageInitializing)
		later, err := client.Machines(s.Admin).List(t.Context(), client.ListOptions{})
		if err != nil {
			t.Fatal(err)
		}
		// The first list shows a change that the server has lost by the time of the next request.
		later.Metadata.ResourceVersion += 1000
		later.Items[0].Metadata.ResourceVersion += 1000
		later.Items[0].Status.Stage = cloudv1.StageReady
		s.Intercept(func(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
			s.Intercept(nil)
			w.Header().Set("Content-Type", "application/json")
			if err := json.NewEncoder(w).Encode(later); err != nil {
				t.Error(err)
			}
		})
		f := follow(t, client.Machines(s.Admin), client.WatchOptions{})
		f.expect(t, "ADDED m1 ready", "BOOKMARK", "MODIFIED m1 initializing", "BOOKMARK")
	})
}

func TestWatchTenantMachines(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := servertest.NewInMemory(t)
		servertest.Put(t, s, cloud.Tenants, "prod", func(*cloud.Tenant) {})
		putMachine(t, s, "m1", "prod", cloudv1.StageReady)
		putMachine(t, s, "m2", "", cloudv1.StageReady)
		f := follow(t, client.TenantMachines(s.Admin, "prod"), client.WatchOptions{})
		f.expect(t, "ADDED m1 ready", "BOOKMARK")
		putMachine(t, s, "m2", "prod", cloudv1.StageReady)
		putMachine(t, s, "m1", "", cloudv1.StageReady)
		f.expect(t, "ADDED m2 ready", "DELETED m1 ready")
	})
}

func TestWatchByNameEndsOnDeletion(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := servertest.NewInMemory(t)
		putMachine(t, s, "m1", "", cloudv1.StageReady)
		putMachine(t, s, "m2", "", cloudv1.StageReady)
		f := follow(t, client.Machines(s.Admin), client.WatchOptions{Name: "m1"})
		f.expect(t, "ADDED m1 ready", "BOOKMARK")
		putMachine(t, s, "m2", "", cloudv1.StageOff)
		servertest.Remove(t, s, cloud.Machines, "m1")
		f.expect(t, "DELETED m1 ready")
		if err := f.ends(t); err != nil {
			t.Fatal(err)
		}
		f = follow(t, client.Machines(s.Admin), client.WatchOptions{Name: "m1"})
		if err := f.ends(t); !client.IsNotFound(err) {
			t.Fatalf("missing object: %v, want NotFound", err)
		}
	})
}

func TestWatchByNameSurvivesCompaction(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := servertest.NewInMemory(t)
		putMachine(t, s, "m1", "", cloudv1.StageReady)
		f := follow(t, client.Machines(s.Admin), client.WatchOptions{Name: "m1"})
		f.expect(t, "ADDED m1 ready", "BOOKMARK")
		missChanges(t, s, func() {
			putMachine(t, s, "m1", "", cloudv1.StageOff)
		})
		f.expect(t, "MODIFIED m1 off", "BOOKMARK")
		servertest.Remove(t, s, cloud.Machines, "m1")
		f.expect(t, "DELETED m1 off")
	})
}

func TestWatchWithSelector(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := servertest.NewInMemory(t)
		f := follow(t, client.Machines(s.Admin), client.WatchOptions{Selector: cloudv1.LabelTenant + "=b"})
		f.expect(t, "BOOKMARK")
		putMachine(t, s, "m1", "a", cloudv1.StageOff)
		putMachine(t, s, "m1", "b", cloudv1.StageReady)
		putMachine(t, s, "m1", "", cloudv1.StageReady)
		f.expect(t, "ADDED m1 ready", "DELETED m1 ready")
	})
}

func TestWatchEndsOnCancelOrPermanentError(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := servertest.NewInMemory(t)
		putMachine(t, s, "m1", "", cloudv1.StageReady)
		ctx, cancel := context.WithCancelCause(t.Context())
		defer cancel(nil)
		why := errors.New("enough")
		for _, err := range client.Machines(s.Admin).Watch(ctx, client.WatchOptions{}) {
			if err != nil {
				if !errors.Is(err, why) {
					t.Fatal(err)
				}
				break
			}
			cancel(why)
		}
		f := follow(t, client.Machines(s.Admin), client.WatchOptions{})
		f.expect(t, "ADDED m1 ready", "BOOKMARK")
		s.FailNext(401)
		s.CancelRequests()
		if err := f.ends(t); !client.IsUnauthorized(err) {
			t.Fatal(err)
		}
	})
}
