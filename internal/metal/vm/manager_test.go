package vm_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
)

type fixedHost metalv1.Capacity

func (h *fixedHost) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity(*h), nil
}

// fakeGuest records updates and optionally acknowledges them.
type fakeGuest struct {
	vm.Guest
	acknowledges bool
	updates      []vm.GuestData
}

func (l *fakeGuest) InstallKeys(ctx context.Context, d vm.GuestData) bool { return l.Apply(ctx, d) }

func (l *fakeGuest) Apply(_ context.Context, d vm.GuestData) bool {
	l.updates = append(l.updates, d)
	return l.acknowledges
}

type fixture struct {
	*vm.Manager
	store store.Store
	host  *fixedHost
	guest *fakeGuest
	woken []string
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	s := testkit.Store(t, vm.Records.Kind)
	d := &fixture{store: s, guest: &fakeGuest{}, host: &fixedHost{MemoryMiB: 4096, StorageMiB: 100_000, VirtualMachineCount: 10}}
	d.Manager = vm.NewManager(vm.ManagerConfig{
		Store: s, Host: d.host, Guest: d.guest, UIDBase: 1000, Architecture: "amd64", Wake: func(id string) { d.woken = append(d.woken, id) },
	})
	return d
}

// observe updates a VM's status, as the controller would.
func (d *fixture) observe(t *testing.T, id string, f func(*vm.Status)) {
	t.Helper()
	err := d.store.Update(t.Context(), func(tx store.Tx) error {
		r, err := vm.Records.Get(tx, id)
		if err != nil {
			return err
		}
		f(&r.Status)
		return vm.Records.Update(tx, r)
	})
	if err != nil {
		t.Fatal(err)
	}
}

func source(name string) *metalv1.ImageSource {
	return &metalv1.ImageSource{URL: "https://images.example/" + name + "?sig=1", SHA256: strings.Repeat("a", 64)}
}

func testSpec() metalv1.VMSpec {
	return metalv1.VMSpec{
		CPUMillicores: 1000, MemoryMiB: 1024, DiskMiB: 8192,
		Image: metalv1.ImageSpec{Ref: "debian@1", Architecture: "amd64", Boot: metalv1.BootKernel, RootFS: source("rootfs"), Kernel: source("kernel")},
	}
}

func must[T any](t *testing.T) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func wantError(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("error %v, want %v", err, want)
	}
}

func wantInvalid(t *testing.T, err error, fields ...string) {
	t.Helper()
	var invalid *vm.InvalidError
	if !errors.As(err, &invalid) {
		t.Fatalf("error = %v, want validation errors for %v", err, fields)
	}
	var got []string
	for _, f := range invalid.Errors {
		got = append(got, f.Field)
	}
	if !slices.Equal(got, fields) {
		t.Fatalf("errors = %v, want errors for %v", invalid.Errors, fields)
	}
}

func TestCreateIsIdempotent(t *testing.T) {
	d, ok := newFixture(t), must[*vm.Record](t)
	first := ok(d.Create(t.Context(), "web-1", testSpec()))
	if first.Spec.Generation != 1 || first.Spec.Slot != 1 || first.Status.State != metalv1.StateCreated || first.Spec.Hostname != "web-1" ||
		first.Spec.Power != metalv1.PowerRunning || !strings.HasPrefix(first.Spec.MAC, "52:54:00:") {
		t.Fatalf("created %+v", first)
	}
	if second := ok(d.Create(t.Context(), "web-2", testSpec())); second.Spec.Slot != 2 || second.Spec.MAC == first.Spec.MAC {
		t.Fatalf("second VM has slot %d and MAC %s", second.Spec.Slot, second.Spec.MAC)
	}

	again := testSpec()
	again.SSHKeys, again.Hostname = []string{}, "web-1" // same as the defaults
	again.Image.RootFS.URL = "https://images.example/rootfs?sig=2"
	r := ok(d.Create(t.Context(), "web-1", again))
	if r.Spec.Generation != 1 || r.Spec.Image.RootFS.URL != again.Image.RootFS.URL {
		t.Fatalf("generation %d with %s: want the renewed URL in the same generation", r.Spec.Generation, r.Spec.Image.RootFS.URL)
	}
	if !slices.Equal(d.woken, []string{"web-1", "web-2", "web-1"}) {
		t.Fatalf("woken: %v", d.woken)
	}

	// The original request still matches after the VM is updated.
	ok(d.SetDisk(t.Context(), "web-1", metalv1.Disk{DiskMiB: 9000}))
	if r = ok(d.Create(t.Context(), "web-1", testSpec())); r.Spec.DiskMiB != 9000 {
		t.Fatalf("repeated create reset the disk to %d MiB", r.Spec.DiskMiB)
	}
	other := testSpec()
	other.Image.RootFS.URL = "https://images.example/other"
	_, err := d.Create(t.Context(), "web-1", other)
	wantError(t, err, vm.ErrConflict)
}

func TestCreateDuringDeletion(t *testing.T) {
	d, ok := newFixture(t), must[*vm.Record](t)
	ok(d.Create(t.Context(), "a", testSpec()))
	for range 2 {
		if err := d.Delete(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
	}
	_, err := d.Create(t.Context(), "a", testSpec())
	wantError(t, err, vm.ErrConflict)
	_, err = d.SetPower(t.Context(), "a", metalv1.PowerStopped)
	wantError(t, err, vm.ErrConflict)
	if r := ok(d.Get(t.Context(), "a")); !r.Deleting() {
		t.Fatal("VM is not marked for deletion")
	}
	err = d.store.Update(t.Context(), func(tx store.Tx) error {
		r, err := vm.Records.Get(tx, "a")
		if err != nil {
			return err
		}
		return vm.Finalize(tx, r)
	})
	if err != nil {
		t.Fatal(err)
	}
	_, err = d.Get(t.Context(), "a")
	wantError(t, err, vm.ErrNotFound)
	wantError(t, d.Delete(t.Context(), "a"), vm.ErrNotFound)
	if r := ok(d.Create(t.Context(), "b", testSpec())); r.Spec.Slot != 1 {
		t.Fatalf("slot = %d, want the released slot 1", r.Spec.Slot)
	}
}

func TestCreateValidation(t *testing.T) {
	d := newFixture(t)
	key := func() string {
		public, _, err := ed25519.GenerateKey(nil)
		if err != nil {
			t.Fatal(err)
		}
		k, err := ssh.NewPublicKey(public)
		if err != nil {
			t.Fatal(err)
		}
		return strings.TrimSpace(string(ssh.MarshalAuthorizedKey(k)))
	}()
	for name, c := range map[string]struct {
		id     string
		change func(*metalv1.VMSpec)
		fields []string
	}{
		"uppercase ID":              {"Web", func(s *metalv1.VMSpec) { s.Hostname = "web" }, []string{"id"}},
		"path as ID":                {"../etc", func(s *metalv1.VMSpec) { s.Hostname = "web" }, []string{"id"}},
		"long ID":                   {strings.Repeat("a", 65), func(s *metalv1.VMSpec) { s.Hostname = "web" }, []string{"id"}},
		"too little CPU":            {"a", func(s *metalv1.VMSpec) { s.CPUMillicores = 99 }, []string{"cpu_millicores"}},
		"too much CPU":              {"a", func(s *metalv1.VMSpec) { s.CPUMillicores = 32_001 }, []string{"cpu_millicores"}},
		"no memory":                 {"a", func(s *metalv1.VMSpec) { s.MemoryMiB = 0 }, []string{"memory_mib"}},
		"negative disk":             {"a", func(s *metalv1.VMSpec) { s.DiskMiB = -1 }, []string{"disk_mib"}},
		"missing kernel":            {"a", func(s *metalv1.VMSpec) { s.Image.Kernel = nil }, []string{"image.kernel"}},
		"wrong architecture":        {"a", func(s *metalv1.VMSpec) { s.Image.Architecture = "arm64" }, []string{"image.architecture"}},
		"invalid hostname":          {"a", func(s *metalv1.VMSpec) { s.Hostname = "web_1" }, []string{"hostname"}},
		"empty label":               {"a", func(s *metalv1.VMSpec) { s.Hostname = "web..example" }, []string{"hostname"}},
		"long label":                {"a", func(s *metalv1.VMSpec) { s.Hostname = strings.Repeat("a", 64) + ".example" }, []string{"hostname"}},
		"malformed key":             {"a", func(s *metalv1.VMSpec) { s.SSHKeys = []string{key, "ssh-ed25519 ?"} }, []string{"ssh_keys[1]"}},
		"two keys in one entry":     {"a", func(s *metalv1.VMSpec) { s.SSHKeys = []string{key + "\n" + key} }, []string{"ssh_keys[0]"}},
		"key in a comment":          {"a", func(s *metalv1.VMSpec) { s.SSHKeys = []string{key + " a\u2028" + key} }, []string{"ssh_keys[0]"}},
		"oversized key":             {"a", func(s *metalv1.VMSpec) { s.SSHKeys = []string{key + " " + strings.Repeat("a", 16<<10)} }, []string{"ssh_keys[0]"}},
		"too many keys":             {"a", func(s *metalv1.VMSpec) { s.SSHKeys = slices.Repeat([]string{key}, 101) }, []string{"ssh_keys"}},
		"user data":                 {"a", func(s *metalv1.VMSpec) { s.UserData = strings.Repeat("a", 64<<10+1) }, []string{"user_data"}},
		"metadata":                  {"a", func(s *metalv1.VMSpec) { s.Metadata = map[string]string{"a": strings.Repeat("a", 64<<10)} }, []string{"metadata"}},
		"metadata key with a space": {"a", func(s *metalv1.VMSpec) { s.Metadata = map[string]string{"a b": ""} }, []string{"metadata[a b]"}},
		"egress":                    {"a", func(s *metalv1.VMSpec) { s.Network.Egress = "internet" }, []string{"network.egress"}},
		"power":                     {"a", func(s *metalv1.VMSpec) { s.Power = "off" }, []string{"power"}},
	} {
		t.Run(name, func(t *testing.T) {
			s := testSpec()
			c.change(&s)
			_, err := d.Create(t.Context(), c.id, s)
			wantInvalid(t, err, c.fields...)
		})
	}
	s := testSpec()
	s.SSHKeys = slices.Repeat([]string{key}, 100)
	s.UserData, s.Metadata = strings.Repeat("a", 64<<10), map[string]string{"a": strings.Repeat("a", 64<<10-1)}
	s.Hostname = strings.Repeat("a", 63) + ".Example"
	must[*vm.Record](t)(d.Create(t.Context(), strings.Repeat("a", 64), s))
}

func TestNoOpUpdateKeepsGeneration(t *testing.T) {
	d := newFixture(t)
	must[*vm.Record](t)(d.Create(t.Context(), "a", testSpec()))
	n := metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: netip.MustParseAddr("10.0.0.1")}
	generation := int64(1)
	for name, change := range map[string]func() (*vm.Record, error){
		"power": func() (*vm.Record, error) { return d.SetPower(t.Context(), "a", metalv1.PowerPaused) },
		"compute": func() (*vm.Record, error) {
			return d.SetCompute(t.Context(), "a", metalv1.Compute{CPUMillicores: 32_000, MemoryMiB: 2048})
		},
		"disk":    func() (*vm.Record, error) { return d.SetDisk(t.Context(), "a", metalv1.Disk{DiskMiB: 9000}) },
		"network": func() (*vm.Record, error) { return d.SetNetwork(t.Context(), "a", n) },
		"keys": func() (*vm.Record, error) {
			r, _, err := d.SetSSHKeys(t.Context(), "a", []string{"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcmrtFFBBFROKuGzuCu4ZCEJXmLPWGtb6lKZi+X2kgv a"})
			return r, err
		},
		"metadata": func() (*vm.Record, error) {
			r, _, err := d.SetMetadata(t.Context(), "a", map[string]string{"k": "v"})
			return r, err
		},
	} {
		generation++
		for range 2 {
			r, err := change()
			if err != nil || r.Spec.Generation != generation {
				t.Fatalf("%s: generation %v, %v; want %d", name, r, err, generation)
			}
		}
	}
	must[*vm.Record](t)(d.SetPower(t.Context(), "a", metalv1.PowerRunning))
	for want := range int64(3) {
		r := must[*vm.Record](t)(d.Restart(t.Context(), "a"))
		if r.Spec.RestartGeneration != want+1 || r.Spec.Generation != generation+1 {
			t.Fatalf("after a restart: restart generation %d, generation %d", r.Spec.RestartGeneration, r.Spec.Generation)
		}
	}
}

func TestUpdateMissingVM(t *testing.T) {
	d := newFixture(t)
	_, err := d.Restart(t.Context(), "a")
	wantError(t, err, vm.ErrNotFound)
	_, _, err = d.SetMetadata(t.Context(), "a", nil)
	wantError(t, err, vm.ErrNotFound)
	_, err = d.Get(t.Context(), "a")
	wantError(t, err, vm.ErrNotFound)
}

func TestRestartRequiresRunning(t *testing.T) {
	d, ok := newFixture(t), must[*vm.Record](t)
	ok(d.Create(t.Context(), "a", testSpec()))
	for _, p := range []metalv1.PowerState{metalv1.PowerStopped, metalv1.PowerPaused} {
		ok(d.SetPower(t.Context(), "a", p))
		_, err := d.Restart(t.Context(), "a")
		wantError(t, err, vm.ErrConflict)
	}
}

func TestSetPowerAfterGuestPowerOff(t *testing.T) {
	d, ok := newFixture(t), must[*vm.Record](t)
	ok(d.Create(t.Context(), "a", testSpec()))
	r := ok(d.SetPower(t.Context(), "a", metalv1.PowerRunning))
	if r.Spec.Generation != 1 {
		t.Fatalf("running guest: generation = %d", r.Spec.Generation)
	}
	d.observe(t, "a", func(s *vm.Status) { s.Checkpoint.PoweredOff = &vm.PowerMark{PowerGeneration: r.Spec.PowerGeneration} })
	if r = ok(d.SetPower(t.Context(), "a", metalv1.PowerRunning)); r.Spec.Generation != 2 {
		t.Fatalf("powered-off guest: generation = %d", r.Spec.Generation)
	}
	if r = ok(d.SetPower(t.Context(), "a", metalv1.PowerRunning)); r.Spec.Generation != 2 {
		t.Fatalf("repeated request: generation = %d", r.Spec.Generation)
	}
}

func TestDiskCannotShrink(t *testing.T) {
	d := newFixture(t)
	must[*vm.Record](t)(d.Create(t.Context(), "a", testSpec()))
	_, err := d.SetDisk(t.Context(), "a", metalv1.Disk{DiskMiB: 8191})
	wantInvalid(t, err, "disk_mib")
}

func TestResizeChecksCapacity(t *testing.T) {
	d, ok := newFixture(t), must[*vm.Record](t)
	for _, id := range []string{"a", "b", "c"} {
		ok(d.Create(t.Context(), id, testSpec()))
	}
	admit := func(s *vm.Status) { s.Checkpoint.Admitted = true }
	d.observe(t, "a", admit)
	d.observe(t, "b", admit)
	compute := func(id string, memory int) (*vm.Record, error) {
		return d.SetCompute(t.Context(), id, metalv1.Compute{CPUMillicores: 32_000, MemoryMiB: memory})
	}
	_, err := compute("a", 3073)
	wantError(t, err, vm.ErrInsufficientCapacity)
	ok(compute("a", 3072)) // c is not admitted yet
	_, err = compute("b", 1025)
	wantError(t, err, vm.ErrInsufficientCapacity)

	// A process keeps its memory reserved until it exits.
	d.observe(t, "a", func(s *vm.Status) { s.Checkpoint.Process = &metalv1.Compute{CPUMillicores: 1000, MemoryMiB: 3072} })
	ok(compute("a", 1024))
	_, err = compute("b", 1025)
	wantError(t, err, vm.ErrInsufficientCapacity)
	ok(compute("a", 3072))
	d.observe(t, "a", func(s *vm.Status) { s.Checkpoint.Process = nil })
	ok(compute("a", 1024))
	ok(compute("b", 3072))

	_, err = d.SetDisk(t.Context(), "a", metalv1.Disk{DiskMiB: 100_000 - 8192 + 1})
	wantError(t, err, vm.ErrInsufficientCapacity)
	ok(d.SetDisk(t.Context(), "a", metalv1.Disk{DiskMiB: 100_000 - 8192}))

	// If the host shrinks, VMs keep their reservations but cannot grow.
	d.host.MemoryMiB = 1000
	ok(compute("b", 3071))
	ok(d.SetCompute(t.Context(), "b", metalv1.Compute{CPUMillicores: 100, MemoryMiB: 3071}))
	_, err = compute("b", 3072)
	wantError(t, err, vm.ErrInsufficientCapacity)
}

func TestConcurrentResize(t *testing.T) {
	d := newFixture(t)
	results := make(chan error)
	for i := range 4 {
		id := fmt.Sprint("vm", i)
		must[*vm.Record](t)(d.Create(t.Context(), id, testSpec()))
		d.observe(t, id, func(s *vm.Status) { s.Checkpoint.Admitted = true })
	}
	d.host.MemoryMiB = 5 * 1024
	for i := range 4 {
		go func() {
			_, err := d.SetCompute(t.Context(), fmt.Sprint("vm", i), metalv1.Compute{CPUMillicores: 1000, MemoryMiB: 2048})
			results <- err
		}()
	}
	granted := 0
	for range 4 {
		if err := <-results; err == nil {
			granted++
		} else {
			wantError(t, err, vm.ErrInsufficientCapacity)
		}
	}
	if granted != 1 {
		t.Fatalf("%d requests succeeded, want 1", granted)
	}
}

func TestAddressesAreUnique(t *testing.T) {
	d, ok := newFixture(t), must[*vm.Record](t)
	with := func(a string) (s metalv1.VMSpec) {
		s = testSpec()
		s.Network.MeshIPv4 = netip.MustParseAddr(a)
		return s
	}
	ok(d.Create(t.Context(), "a", with("10.0.0.1")))
	_, err := d.Create(t.Context(), "b", with("10.0.0.1"))
	wantError(t, err, vm.ErrConflict)
	r := ok(d.Create(t.Context(), "b", with("10.0.0.2")))
	if r.Spec.Slot != 2 {
		t.Fatalf("slot = %d: the rejected VM leaked its slot", r.Spec.Slot)
	}
	n := r.Spec.Network
	n.MeshIPv4 = netip.MustParseAddr("10.0.0.1")
	_, err = d.SetNetwork(t.Context(), "b", n)
	wantError(t, err, vm.ErrConflict)
	ok(d.SetNetwork(t.Context(), "a", metalv1.NetworkSpec{}))
	ok(d.SetNetwork(t.Context(), "b", n))
}

func TestUpdateRunningGuest(t *testing.T) {
	d, ok := newFixture(t), must[*vm.Record](t)
	ok(d.Create(t.Context(), "a", testSpec()))
	set := func(value string) bool {
		t.Helper()
		_, applied, err := d.SetMetadata(t.Context(), "a", map[string]string{"k": value})
		if err != nil {
			t.Fatal(err)
		}
		return applied
	}
	d.guest.acknowledges = true
	if set("1") || len(d.guest.updates) != 0 {
		t.Fatal("update was pushed to a guest that is not running")
	}
	d.observe(t, "a", func(s *vm.Status) {
		s.State, s.Checkpoint.Network = metalv1.StateRunning, &network.GuestConfig{MTU: 1400}
	})
	if !set("2") {
		t.Fatal("applied = false for an acknowledged update")
	}
	if got := d.guest.updates[0]; got.Metadata["k"] != "2" || got.UID != 1001 || got.Version != 3 || got.Network.MTU != 1400 || got.Hostname != "a" {
		t.Fatalf("guest received %+v", got)
	}
	d.guest.acknowledges = false
	if set("3") {
		t.Fatal("applied = true for an unacknowledged update")
	}
}

func TestListIsSorted(t *testing.T) {
	d := newFixture(t)
	for _, id := range []string{"c", "b", "a"} {
		must[*vm.Record](t)(d.Create(t.Context(), id, testSpec()))
	}
	var ids []string
	for _, r := range must[[]*vm.Record](t)(d.List(t.Context())) {
		ids = append(ids, r.Name)
	}
	if !slices.Equal(ids, []string{"a", "b", "c"}) {
		t.Fatalf("listed %v", ids)
	}
}
