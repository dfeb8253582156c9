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
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest/fakeprovider"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	talosprovider "freehold.dev/freehold/internal/tfprovider/talos"
)

// TestMain lets the test binary act as the run supervisor, and as a server that tests can kill.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "tofu-run" {
		os.Exit(tofu.RunMain(context.Background(), os.Args[2:], tofu.Providers{
			talosprovider.Address: talosprovider.NewEmbedded("test"), tofutest.Address: fakeprovider.New,
		}))
	}
	if len(os.Args) == 3 && os.Args[1] == "server" {
		if _, err := startServer(os.Args[2], slog.New(slog.DiscardHandler), settings{}); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		select {}
	}
	os.Exit(m.Run())
}

// supervisor prefers the built server binary, which is faster than a race-enabled test binary.
func supervisor() (string, error) {
	return proctest.BinaryOrSelf("freehold")
}

// server runs the controllers and the real applier, without the HTTP API.
type server struct {
	store   store.Store
	applier *apply.Service
	tenants *Controllers
	stop    func() error
}

type settings struct {
	parallel int // concurrent applies; 0 for the default
	// probe is the probe timeout. The default is long, so that slow machines stay connected.
	probe time.Duration
	// resync is the drift check interval; 0 for the default.
	resync time.Duration
	module provider.Module // an extra provider class, served only by the test binary
}

func startServer(dir string, log *slog.Logger, with settings) (*server, error) {
	if with.probe == 0 {
		with.probe = 30 * time.Second
	}
	ctx, cancel := context.WithCancel(context.Background())
	s, err := sqlite.Open(ctx, filepath.Join(dir, "freehold.db"), sqlite.Options{Kinds: append(cloud.Kinds(), differences.Type.Kind)})
	if err != nil {
		cancel()
		return nil, err
	}
	p := &server{store: s}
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
	root, err := secrets.Open(ctx, s, filepath.Join(dir, "root.key"))
	if err != nil {
		cancel()
		return nil, err
	}
	m := reconcile.New(s, log, nil)
	p.applier, err = apply.New(ctx, apply.Config{
		Store: s, Dir: filepath.Join(dir, "tofu"), Root: root, Tofu: binary,
		Supervisor: []string{program, "tofu-run"}, Logger: log, Wake: func(t string) { m.Wake(TenantName, t) },
		Deadline: 5 * time.Minute, Grace: 10 * time.Second, BackoffMin: time.Second,
		MaxParallel: with.parallel,
	})
	if err != nil {
		cancel()
		return nil, errors.Join(err, s.Close())
	}
	rules := cloud.Rules{Talos: cloudapi.TalosRules{}, Providers: modules}
	p.tenants, err = New(m, Config{Store: s, Applier: p.applier, Modules: modules, Rules: rules, Dialer: machineapi.TCP(), Archive: newArchive(filepath.Join(dir, "blobs")), Logger: log, Timing: cluster.Timing{
		ProbeInterval: 500 * time.Millisecond, FastProbeInterval: 200 * time.Millisecond, UnreachableAfter: 3 * time.Second,
		MachineProbeTimeout: with.probe, APIProbeTimeout: with.probe, Resync: with.resync,
		Settle: 100 * time.Millisecond, SettleControlPlane: 100 * time.Millisecond, SettleKubelet: 100 * time.Millisecond,
		ChangeRetry: 500 * time.Millisecond, Debounce: 200 * time.Millisecond, YieldAfter: 2 * time.Second, MachineTimeout: 30 * time.Second,
	}})
	if err != nil {
		cancel()
		return nil, err
	}
	done := make(chan error, 1)
	go func() { done <- m.Run(ctx) }()
	p.stop = func() error {
		cancel()
		err := <-done
		p.tenants.Close()
		closing, over := context.WithTimeout(context.Background(), 60*time.Second)
		defer over()
		return errors.Join(err, p.applier.Close(closing), s.Close())
	}
	return p, nil
}

// tofuEnv is an env that runs in real time, with real OpenTofu and real sockets.
type tofuEnv struct {
	*env
	server *server // nil while stopped
	dir    string
	with   settings
}

func newTofuEnv(t *testing.T, with settings) *tofuEnv {
	t.Helper()
	t.Parallel()
	r := &tofuEnv{dir: t.TempDir(), with: with}
	r.env = &env{T: t, sim: newSim(t, talosim.Options{Timing: talosim.Fast}), timeout: wait.Timeout, sampleInterval: time.Millisecond}
	r.crash = func() {
		r.stop()
		r.killServer(700*time.Millisecond, false)
		r.killServer(1500*time.Millisecond, false)
		r.start()
	}
	r.start()
	t.Cleanup(r.stop)
	return r
}

func (r *tofuEnv) start() {
	r.Helper()
	log := slog.New(slog.DiscardHandler)
	if testing.Verbose() {
		log = slog.New(slog.NewTextHandler(r.Output(), nil))
	}
	p, err := startServer(r.dir, log, r.with)
	if err != nil {
		r.Fatal(err)
	}
	r.server, r.store, r.access = p, p.store, p.tenants.Access
}

func (r *tofuEnv) stop() {
	if r.server == nil {
		return
	}
	if err := r.server.stop(); err != nil {
		r.Error(err)
	}
	r.server = nil
}

// checkNoPlaintextSecrets scans the data directory for the tenant's secrets and for lax file modes.
func (r *tofuEnv) checkNoPlaintextSecrets(tenant string) {
	r.Helper()
	secrets, err := r.server.applier.TenantSecrets(r.Context(), tenant)
	if err != nil {
		r.Fatal(err)
	}
	bundle := secrets.Bundle()
	needles := map[string]string{
		"bootstrap token": bundle.Secrets.BootstrapToken, "encryption secret": bundle.Secrets.SecretboxEncryptionSecret,
		"cluster secret": bundle.Cluster.Secret, "trustd token": bundle.TrustdInfo.Token,
		"Talos CA key": string(bundle.Certs.OS.Key), "Kubernetes CA key": string(bundle.Certs.K8s.Key),
	}
	err = filepath.WalkDir(r.dir, func(path string, d os.DirEntry, err error) error {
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

// killServer runs a server in a child process and kills it after a delay. If everything is set, it
// also kills the server's runs, as a power loss would.
func (r *tofuEnv) killServer(after time.Duration, everything bool) {
	r.Helper()
	self, err := os.Executable()
	if err != nil {
		r.Fatal(err)
	}
	server := proctest.Start(r, exec.Command(self, "server", r.dir))
	<-time.After(after)
	if !server.Running() {
		r.Fatalf("the server exited unexpectedly: %v", server.Wait())
	}
	server.Kill()
	if everything {
		r.killRuns()
	}
}

// killRuns kills every process whose working directory is in the data directory.
func (r *tofuEnv) killRuns() {
	procs, err := os.ReadDir("/proc")
	if err != nil {
		r.Fatal(err)
	}
	for _, p := range procs {
		pid, err := strconv.Atoi(p.Name())
		if err != nil || pid == os.Getpid() {
			continue
		}
		if cwd, err := os.Readlink(filepath.Join("/proc", p.Name(), "cwd")); err == nil && strings.HasPrefix(cwd, r.dir+"/") {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
	}
}
