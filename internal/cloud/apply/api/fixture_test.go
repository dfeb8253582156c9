package api_test

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/apply/api"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest/fakeprovider"
	"freehold.dev/freehold/internal/identity"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestMain lets the test binary be the supervisor, as the server's binary is.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "tofu-run" {
		os.Exit(tofu.RunMain(context.Background(), os.Args[2:], tofu.Providers{tofutest.Address: fakeprovider.New}))
	}
	os.Exit(tofutest.Run(m))
}

// fixture serves the API over HTTP with the real apply service, store and identity service. Its
// tenant "prod" has fake resources, which are files in a directory.
type fixture struct {
	*testing.T
	store       store.Store
	applies     *apply.Service
	resourceDir string
	server      *apitest.Server
	clients     map[string]*client.Client // by role
	rest        *rest.API
	uid         string

	mu      sync.Mutex
	desired map[string]tofutest.Thing
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	d := &fixture{T: t, resourceDir: t.TempDir(), clients: map[string]*client.Client{}}
	d.store = testkit.Store(t, append(cloud.Kinds(), identity.Kinds()...)...)
	tenant := &cloud.Tenant{}
	tenant.Name = "prod"
	if err := d.store.Update(t.Context(), func(tx store.Tx) error { return cloud.Tenants.Create(tx, tenant) }); err != nil {
		t.Fatal(err)
	}
	d.uid = tenant.UID
	d.openApplies()

	d.server = apitest.NewServer(t, d.store)
	mux := http.NewServeMux()
	d.rest = rest.New(mux, d.server.Config)
	api.Register(d.rest, api.Config{Store: d.store, Applies: d.applies, Planner: d, Caller: identityapi.Caller})
	resource.Registry{api.Applies()}.Register(d.rest, resource.Config{Store: d.store, Authorize: identityapi.Authorize})
	d.server.Start(mux)
	for role, token := range d.server.Tokens {
		c, err := client.New(client.Config{Server: d.server.URL, Token: token})
		if err != nil {
			t.Fatal(err)
		}
		d.clients[string(role)] = c
	}
	return d
}

func (d *fixture) openApplies() {
	supervisor, err := tofutest.Supervisor()
	if err != nil {
		d.Fatal(err)
	}
	dir := d.TempDir()
	root, err := secrets.Open(d.Context(), d.store, filepath.Join(dir, "root.key"))
	if err != nil {
		d.Fatal(err)
	}
	d.applies, err = apply.New(d.Context(), apply.Config{
		Store: d.store, Dir: filepath.Join(dir, "tofu"), Root: root, Supervisor: supervisor,
		Tofu: tofu.Binary{Path: tofutest.Double, Version: tofutest.Version}, KeepRuns: 2, KeepStates: 5, Grace: 5 * time.Second,
	})
	if err != nil {
		d.Fatal(err)
	}
	d.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
		defer cancel()
		if err := d.applies.Close(ctx); err != nil {
			d.Error(err)
		}
	})
}

// setDesired sets the resources that should exist.
func (d *fixture) setDesired(things map[string]tofutest.Thing) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.desired = things
}

func (d *fixture) spec() apply.Spec {
	d.mu.Lock()
	defer d.mu.Unlock()
	config := tofutest.Config(d.resourceDir, d.desired, tofu.Encryption(""))
	sum := sha256.Sum256(config)
	return apply.Spec{
		UID: d.uid, Tenant: "prod", Trigger: "test", Digest: hex.EncodeToString(sum[:]),
		Stages: []tofu.Stage{{Name: "all", Config: config}},
	}
}

// Plan and RestoreState implement [api.Planner].
func (d *fixture) Plan(ctx context.Context, tenant string) (*apply.Plan, error) {
	if tenant != "prod" {
		return nil, fmt.Errorf("tenant %q: %w", tenant, store.ErrNotFound)
	}
	return d.applies.Plan(ctx, d.spec())
}

func (d *fixture) RestoreState(ctx context.Context, tenant string, version int64, by string) (*apply.StateInfo, error) {
	if tenant != "prod" {
		return nil, fmt.Errorf("tenant %q: %w", tenant, store.ErrNotFound)
	}
	return d.applies.RestoreState(ctx, d.spec(), version, by)
}

// begin starts an apply and returns its record.
func (d *fixture) begin() *cloudv1.Apply {
	d.Helper()
	wait.NoError(d, "the previous run finishes", func() error {
		err := d.applies.Begin(d.Context(), d.spec())
		if err != nil && !errors.Is(err, apply.ErrRunning) {
			d.Fatal(err)
		}
		return err
	})
	return d.newest()
}

func (d *fixture) newest() *cloudv1.Apply {
	d.Helper()
	list, err := d.clients["view"].Applies(d.Context(), "prod", 1)
	if err != nil || len(list) != 1 {
		d.Fatalf("the newest of %d applies: %v", len(list), err)
	}
	return &list[0]
}

// apply runs an apply to completion and returns its record.
func (d *fixture) apply(things map[string]tofutest.Thing) *cloudv1.Apply {
	d.Helper()
	d.setDesired(things)
	id := d.begin().ID
	var done *cloudv1.Apply
	wait.Until(d, "the apply ends", func() (any, bool) {
		var err error
		if done, err = d.clients["view"].Apply(d.Context(), "prod", id); err != nil {
			d.Fatal(err)
		}
		return done, done.Ended()
	})
	return done
}

func (d *fixture) exists(thing string) bool {
	_, err := os.Stat(filepath.Join(d.resourceDir, thing))
	return err == nil
}

// audit returns the tenant's audit entries as "<action> by <user>".
func (d *fixture) audit() []string {
	d.Helper()
	var out []string
	err := d.store.View(d.Context(), func(r store.Reader) error {
		rows, err := r.Scan("audit", store.Scan{})
		for _, row := range rows {
			var e struct{ Action, Principal, Name string }
			if err := json.Unmarshal(row.Data, &e); err != nil {
				return err
			}
			if e.Name == "prod" {
				out = append(out, e.Action+" by "+e.Principal)
			}
		}
		return err
	})
	if err != nil {
		d.Fatal(err)
	}
	return out
}
