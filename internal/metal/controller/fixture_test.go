package controller_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/metal/controller"
	"freehold.dev/freehold/internal/metal/metaltest"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
)

// tb is implemented by both testing.T and rapid.T.
type tb interface {
	Helper()
	Fatalf(format string, args ...any)
}

const uidBase = 200_000

// fixture drives a controller synchronously on a simulated host and clock. A VM is reconciled when
// it is woken, its timer fires, its record changes or a resync is due.
type fixture struct {
	t     tb
	host  *metaltest.Host
	store store.Store // without faults
	*vm.Manager
	// exporting is set while a backup reads the disks.
	exporting bool

	c   *controller.Controller
	log testkit.Buffer

	mu          sync.Mutex
	woken       map[string]bool
	timers      map[string]time.Time
	failures    map[string]int
	resync      time.Time
	revision    int64
	runs        int
	crashes     int
	clockChecks int
	// full makes the controller's store and the guests' disks refuse writes.
	full bool
}

func openStore(t tb, dir string) store.Store {
	t.Helper()
	s, err := sqlite.Open(context.Background(), filepath.Join(dir, "db"), sqlite.Options{Kinds: []store.Kind{vm.Records.Kind, vm.VolumeRecords.Kind}})
	if err != nil {
		t.Fatalf("open a store: %v", err)
	}
	return s
}

// memoryDir returns a temporary directory, on tmpfs if available.
func memoryDir(t *testing.T) string {
	t.Helper()
	base := ""
	if info, err := os.Stat("/dev/shm"); err == nil && info.IsDir() {
		base = "/dev/shm"
	}
	dir, err := os.MkdirTemp(base, "freehold-test-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	s := openStore(t, memoryDir(t))
	t.Cleanup(func() { s.Close() })
	return newFixtureWithStore(t, s)
}

func newFixtureWithStore(t tb, s store.Store) *fixture {
	r := &fixture{t: t, host: metaltest.New(), store: s}
	r.start()
	r.Manager = vm.NewManager(vm.ManagerConfig{
		Store: s, Host: plainHost{r}, Guest: plainGuest{fixture: r}, UIDBase: uidBase, Architecture: "amd64", Wake: r.wake,
		Overlay: func(rec *vm.Record) { r.c.Overlay(rec) },
	})
	return r
}

// plainHost and plainGuest serve the vm.Manager without fault injection.
type plainHost struct{ *fixture }

func (h plainHost) Total(ctx context.Context) (metalv1.Capacity, error) {
	defer h.suspendFaults()()
	return h.host.Ports(h.wake).Host.Total(ctx)
}

type plainGuest struct {
	vm.Guest
	*fixture
}

func (g plainGuest) InstallKeys(ctx context.Context, d vm.GuestData) bool { return g.Apply(ctx, d) }

func (g plainGuest) Apply(ctx context.Context, d vm.GuestData) bool {
	defer g.suspendFaults()()
	return g.host.Ports(g.wake).Guest.Apply(ctx, d)
}

// suspendFaults disables fault injection until the returned function is called.
func (r *fixture) suspendFaults() func() {
	inject := r.host.Inject
	r.host.Inject = nil
	return func() { r.host.Inject = inject }
}

// start simulates a daemon start, with empty caches and every VM queued.
func (r *fixture) start() {
	r.host.Restart()
	r.c = controller.New(controller.Config{
		Store: fillableStore{r.host.Store(r.store), r}, Ports: r.host.Ports(r.wake), Wake: r.wake, UIDBase: uidBase, Now: r.host.Now,
		CheckClock: func(string) { r.clockChecks++ },
		Exporting:  func(string) bool { return r.exporting },
		DiskFault:  r.diskFault, Logger: slog.New(slog.NewTextHandler(&r.log, nil)),
	})
	r.mu.Lock()
	r.woken, r.timers, r.failures = map[string]bool{}, map[string]time.Time{}, map[string]int{}
	r.resync, r.revision = r.host.Now(), 0
	r.mu.Unlock()
	defer r.suspendFaults()()
	if err := r.c.Sweep(context.Background()); err != nil {
		r.t.Fatalf("sweep: %v", err)
	}
}

func (r *fixture) wake(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.woken[id] = true
}

func (r *fixture) records() (all []*vm.Record) {
	r.t.Helper()
	err := r.store.View(context.Background(), func(v store.Reader) (err error) {
		all, _, err = vm.Records.List(v, store.Query{Kind: vm.Records.Kind.Name})
		return err
	})
	if err != nil {
		r.t.Fatalf("list records: %v", err)
	}
	return all
}

// due dequeues the VMs that should be reconciled now.
func (r *fixture) due() []string {
	all := r.records()
	now := r.host.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	due := r.woken
	r.woken = map[string]bool{}
	last := r.revision
	for _, rec := range all {
		if rec.Revision > last {
			due[rec.Name] = true
			r.revision = max(r.revision, rec.Revision)
		}
		if !now.Before(r.resync) {
			due[rec.Name] = true
		}
	}
	if !now.Before(r.resync) {
		r.resync = now.Add(time.Minute)
	}
	for id, at := range r.timers {
		if !now.Before(at) {
			due[id] = true
			delete(r.timers, id)
		}
	}
	return slices.Sorted(maps.Keys(due))
}

// run reconciles a VM as reconcile.Manager would. It returns false if the daemon crashed.
func (r *fixture) run(id string) (survived bool) {
	r.t.Helper()
	r.runs++
	defer func() {
		if p := recover(); p != nil {
			if _, crash := p.(metaltest.Crash); !crash {
				panic(p)
			}
			r.crashes++
			survived = false
		}
	}()
	result, err := r.c.Reconcile(context.Background(), id)
	after, failed := result.After, false
	if err != nil {
		var retry bool
		after, retry = reconcile.RetryDelay(err)
		failed = !retry
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if failed {
		r.failures[id]++
		after = min(time.Second<<min(r.failures[id]-1, 10), 5*time.Minute)
	} else {
		r.failures[id] = 0
	}
	if after > 0 {
		at := r.host.Now().Add(after)
		if old, ok := r.timers[id]; !ok || at.Before(old) {
			r.timers[id] = at
		}
	}
	return true
}

// settle reconciles until the queue is empty.
func (r *fixture) settle() {
	r.t.Helper()
	for range 200 {
		due := r.due()
		if len(due) == 0 {
			return
		}
		for _, id := range due {
			if !r.run(id) {
				r.start()
				break
			}
		}
	}
	r.t.Fatalf("queue never drained: %v", r.woken)
}

// advance moves the clock forward, firing each timer in turn.
func (r *fixture) advance(d time.Duration) {
	r.t.Helper()
	end := r.host.Now().Add(d)
	for rounds := 0; ; rounds++ {
		if rounds > 1000 {
			r.t.Fatalf("too many requeues: %v", r.timers)
		}
		r.settle()
		next := end
		r.mu.Lock()
		for _, at := range r.timers {
			if at.Before(next) {
				next = at
			}
		}
		if r.resync.Before(next) {
			next = r.resync
		}
		r.mu.Unlock()
		now := r.host.Now()
		if !next.Before(end) {
			r.host.Advance(end.Sub(now))
			r.settle()
			return
		}
		r.host.Advance(max(next.Sub(now), time.Millisecond))
	}
}

func (r *fixture) create(id string, spec metalv1.VMSpec) *vm.Record {
	r.t.Helper()
	rec, err := r.Create(context.Background(), id, spec)
	if err != nil {
		r.t.Fatalf("create %s: %v", id, err)
	}
	return rec
}

// get returns a VM's record, or nil.
func (r *fixture) get(id string) *vm.Record {
	r.t.Helper()
	rec, err := r.Get(context.Background(), id)
	if errors.Is(err, vm.ErrNotFound) {
		return nil
	}
	if err != nil {
		r.t.Fatalf("get %s: %v", id, err)
	}
	return rec
}

// running creates a VM and reconciles it until it is running.
func (r *fixture) running(id string) *vm.Record {
	r.t.Helper()
	r.create(id, testSpec())
	r.settle()
	r.host.FinishDownloads()
	r.settle()
	rec := r.get(id)
	r.want(rec, metalv1.StateRunning)
	return rec
}

// want checks that the VM has converged to state.
func (r *fixture) want(rec *vm.Record, state metalv1.State) {
	r.t.Helper()
	if rec.Status.State != state || rec.Status.Error != nil || rec.Status.Phase != metalv1.PhaseReady ||
		rec.Status.Generation != rec.Spec.Generation || rec.Status.RestartGeneration != rec.Spec.RestartGeneration {
		r.t.Fatalf("%s is %s, want it %s in generation %d, %d", rec.Name, describe(rec.Status), state, rec.Spec.Generation, rec.Spec.RestartGeneration)
	}
	r.checkInvariants()
}

func (r *fixture) checkInvariants() {
	r.t.Helper()
	if v := r.host.Violations(); len(v) > 0 {
		r.t.Fatalf("invariant violations: %s", strings.Join(v, "; "))
	}
}

func describe(s vm.Status) string {
	fault := "well"
	if s.Error != nil {
		fault = s.Error.Code + " (" + s.Error.Message + ")"
	}
	return fmt.Sprintf("%s at %s, %s, in generation %d, %d, %+v", s.State, s.Phase, fault, s.Generation, s.RestartGeneration, s.Checkpoint)
}

func source(name string) *metalv1.ImageSource {
	return &metalv1.ImageSource{URL: "https://images.example/" + name, SHA256: strings.Repeat("a", 64)}
}

func testSpec() metalv1.VMSpec {
	return metalv1.VMSpec{
		CPUMillicores: 1000, MemoryMiB: 1024, DiskMiB: 8192,
		Image: metalv1.ImageSpec{Ref: "debian@1", Architecture: "amd64", Boot: metalv1.BootKernel, RootFS: source("rootfs"), Kernel: source("kernel")},
	}
}

func ok[T any](r *fixture) func(T, error) T {
	return func(v T, err error) T {
		r.t.Helper()
		if err != nil {
			r.t.Fatalf("%v", err)
		}
		return v
	}
}

var _ reconcile.Reconciler = (*controller.Controller)(nil)
