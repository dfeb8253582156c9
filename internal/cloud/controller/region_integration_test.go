//go:build integration

package controller

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	talosprovider "freehold.dev/freehold/internal/cloud/talos/provider"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest/worldprovider"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestMain lets the test binary be the supervisor, as the server's binary is.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "tofu-run" {
		os.Exit(tofu.RunMain(context.Background(), os.Args[2:], tofu.Providers{
			talosprovider.Address: talosprovider.New("test"), tofutest.Address: worldprovider.New,
		}))
	}
	if len(os.Args) == 3 && os.Args[1] == "plane" {
		// A plane of its own process, to be killed.
		if _, err := startPlane(os.Args[2], slog.New(slog.DiscardHandler), settings{}); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		select {}
	}
	os.Exit(m.Run())
}

// supervisor of runs: the server's binary where one was built, which takes less than one with race detection, else this one.
func supervisor() (string, error) {
	if bin := os.Getenv("FREEHOLD_BIN"); bin != "" {
		return filepath.Join(bin, "freehold"), nil
	}
	return os.Executable()
}

// plane is a whole Cloud plane without its API.
type plane struct {
	store   store.Store
	applier *apply.Service
	tenants *Tenant
	stop    func() error
}

// settings of a plane under test.
type settings struct {
	parallel int // applies at once; 0: the default
	// probe is how long a machine may take to answer: by default long, for one that is slow is none that is silent.
	probe time.Duration
	// resync is how often the world is looked at; 0: the default. module is one more provider class, whose resources only
	// the test's own supervisor knows.
	resync time.Duration
	module provider.Module
}

// startPlane starts a plane on a folder.
func startPlane(folder string, log *slog.Logger, with settings) (*plane, error) {
	if with.probe == 0 {
		with.probe = 30 * time.Second
	}
	ctx, cancel := context.WithCancel(context.Background())
	s, err := sqlite.Open(ctx, filepath.Join(folder, "freehold.db"), sqlite.Options{Kinds: cloud.Kinds()})
	if err != nil {
		cancel()
		return nil, err
	}
	p := &plane{store: s}
	binary, err := tofu.Find(ctx, os.Getenv("FREEHOLD_TOFU"))
	if err != nil {
		cancel()
		return nil, err
	}
	modules, supervisor := provider.Default(), supervisor
	if with.module != nil {
		modules, supervisor = provider.NewRegistry(provider.Metal{}, with.module), os.Executable
	}
	program, err := supervisor()
	if err != nil {
		cancel()
		return nil, err
	}
	root, err := secrets.Open(ctx, s, filepath.Join(folder, "root.key"))
	if err != nil {
		cancel()
		return nil, err
	}
	m := reconcile.New(s, log, nil)
	p.applier, err = apply.New(ctx, apply.Config{
		Store: s, Folder: filepath.Join(folder, "tofu"), Root: root, Tofu: binary,
		Self: []string{program, "tofu-run"}, Logger: log, Wake: func(t string) { m.Wake(TenantName, t) },
		Deadline: 5 * time.Minute, Grace: 10 * time.Second, BackoffMin: time.Second,
		MaxParallel: with.parallel,
	})
	if err != nil {
		cancel()
		return nil, errors.Join(err, s.Close())
	}
	creds := NewCredentials(p.applier, machineapi.TCP())
	prober := NewProber(ProberConfig{Store: s, Credentials: creds, Interval: 500 * time.Millisecond, FastInterval: 200 * time.Millisecond,
		Timeout: with.probe, UnreachableAfter: 3 * time.Second, Wake: func(id string) { m.Wake(ProberName, id) }})
	status := NewStatus(StatusConfig{Store: s, Credentials: creds, Interval: time.Second, FastInterval: 200 * time.Millisecond,
		Timeout: with.probe, UnreachableAfter: 3 * time.Second})
	p.tenants = NewTenant(TenantConfig{Store: s, Applier: p.applier, Modules: modules, Logger: log, Resync: with.resync,
		Settle: 100 * time.Millisecond, SettleControlPlane: 100 * time.Millisecond, ChangeRetry: 500 * time.Millisecond,
		Debounce: 200 * time.Millisecond, Patience: 2 * time.Second, MachineTimeout: 30 * time.Second, TeardownTimeout: 30 * time.Second})
	for _, c := range []reconcile.Controller{p.tenants.Controller(), prober.Controller(), status.Controller()} {
		if err := m.Add(c); err != nil {
			cancel()
			return nil, err
		}
	}
	done := make(chan error, 1)
	go func() { done <- m.Run(ctx) }()
	p.stop = func() error {
		cancel()
		err := <-done
		prober.Close()
		closing, over := context.WithTimeout(context.Background(), 60*time.Second)
		defer over()
		return errors.Join(err, p.applier.Close(closing), s.Close())
	}
	return p, nil
}

// tofuRegion is a region that runs in real time, with real OpenTofu and real sockets.
type tofuRegion struct {
	*region
	plane  *plane // nil while stopped
	folder string
	with   settings
}

func newTofuRegion(t *testing.T, with settings) *tofuRegion {
	t.Helper()
	t.Parallel()
	r := &tofuRegion{folder: t.TempDir(), with: with}
	r.region = &region{T: t, sim: newSim(t, talosim.Options{Timing: talosim.Fast}), timeout: wait.Timeout, sampleInterval: time.Millisecond}
	r.crash = func() {
		r.end()
		r.killPlane(700*time.Millisecond, false)
		r.killPlane(1500*time.Millisecond, false)
		r.start()
	}
	r.start()
	t.Cleanup(r.end)
	return r
}

// start starts the plane; end stops it in order.
func (r *tofuRegion) start() {
	r.Helper()
	log := slog.New(slog.DiscardHandler)
	if testing.Verbose() {
		log = slog.New(slog.NewTextHandler(r.Output(), nil))
	}
	p, err := startPlane(r.folder, log, r.with)
	if err != nil {
		r.Fatal(err)
	}
	r.plane, r.store, r.members = p, p.store, p.tenants.cfg.Credentials.members()
}

func (r *tofuRegion) end() {
	if r.plane == nil {
		return
	}
	if err := r.plane.stop(); err != nil {
		r.Error(err)
	}
	r.plane = nil
}

// scan finds secrets in what the plane has written.
func (r *tofuRegion) scan(tenant string) {
	r.Helper()
	secrets, err := r.plane.applier.TenantSecrets(r.Context(), tenant)
	if err != nil {
		r.Fatal(err)
	}
	bundle := secrets.Bundle()
	needles := map[string]string{
		"bootstrap token": bundle.Secrets.BootstrapToken, "encryption secret": bundle.Secrets.SecretboxEncryptionSecret,
		"cluster secret": bundle.Cluster.Secret, "trustd token": bundle.TrustdInfo.Token,
		"Talos CA key": string(bundle.Certs.OS.Key), "Kubernetes CA key": string(bundle.Certs.K8s.Key),
	}
	err = filepath.WalkDir(r.folder, func(path string, d os.DirEntry, err error) error {
		if errors.Is(err, os.ErrNotExist) {
			return nil
		}
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		info, err := d.Info()
		if errors.Is(err, os.ErrNotExist) {
			return nil
		}
		if err != nil {
			return err
		}
		if info.Mode().Perm() != 0o600 {
			r.Errorf("%s has mode %v", path, info.Mode())
		}
		raw, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
		for what, needle := range needles {
			if needle != "" && strings.Contains(string(raw), needle) {
				r.Errorf("%s holds the %s", path, what)
			}
		}
		return nil
	})
	if err != nil {
		r.Fatal(err)
	}
}

// killPlane runs a plane in a process of its own and kills it after a while: it alone, or like a power loss with
// everything that it started.
func (r *tofuRegion) killPlane(after time.Duration, everything bool) {
	r.Helper()
	self, err := os.Executable()
	if err != nil {
		r.Fatal(err)
	}
	cmd := exec.Command(self, "plane", r.folder)
	var out strings.Builder
	cmd.Stderr = &out
	if err := cmd.Start(); err != nil {
		r.Fatal(err)
	}
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	select {
	case err := <-exited:
		r.Fatalf("the plane ended by itself: %v\n%s", err, out.String())
	case <-time.After(after):
	}
	_ = cmd.Process.Kill()
	<-exited
	if everything {
		r.killRuns()
	}
}

// killRuns kills every process that works in the region's folder.
func (r *tofuRegion) killRuns() {
	procs, err := os.ReadDir("/proc")
	if err != nil {
		r.Fatal(err)
	}
	for _, p := range procs {
		pid, err := strconv.Atoi(p.Name())
		if err != nil || pid == os.Getpid() {
			continue
		}
		if cwd, err := os.Readlink(filepath.Join("/proc", p.Name(), "cwd")); err == nil && strings.HasPrefix(cwd, r.folder+"/") {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
	}
}
