package api_test

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/apply/api"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest/worldprovider"
	"freehold.dev/freehold/internal/identity"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestMain lets the test binary be the supervisor, as the server's binary is.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "tofu-run" {
		os.Exit(tofu.RunMain(context.Background(), os.Args[2:], tofu.Providers{tofutest.Address: worldprovider.New}))
	}
	os.Exit(tofutest.Run(m))
}

// desk is the API over real HTTP, with the real records, store and identity, and one tenant "prod" whose declaration are
// things in a world.
type desk struct {
	*testing.T
	store   store.Store
	applies *apply.Service
	world   string
	url     string
	clients map[string]*client.Client // by role
	tokens  map[*client.Client]string
	rest    *rest.API
	uid     string

	mu       sync.Mutex
	declared map[string]tofutest.Thing
}

func newDesk(t *testing.T) *desk {
	t.Helper()
	d := &desk{T: t, world: t.TempDir(), clients: map[string]*client.Client{}, tokens: map[*client.Client]string{}}
	d.store = testkit.Store(t, append(cloud.Kinds(), identity.Kinds()...)...)
	tenant := &cloud.Tenant{}
	tenant.Name = "prod"
	if err := d.store.Update(t.Context(), func(tx store.Tx) error { return cloud.Tenants.Create(tx, tenant) }); err != nil {
		t.Fatal(err)
	}
	d.uid = tenant.UID
	d.openApplies()

	quiet := slog.New(slog.DiscardHandler)
	users, err := identity.New(identity.Config{Store: d.store, Logger: quiet, BcryptCost: 4})
	if err != nil {
		t.Fatal(err)
	}
	who, mux := identityapi.New(users), http.NewServeMux()
	d.rest = rest.New(mux, rest.Config{
		Title: "Freehold", Version: "test", Prefixes: []string{"/api/v1"}, Logger: quiet,
		Authenticate: who.Authenticate, Authorize: identityapi.Authorize, Caller: identityapi.Caller,
	})
	api.Register(d.rest, api.Config{Applies: d.applies, Planner: d, Caller: identityapi.Caller})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	d.url = server.URL
	for _, role := range []identity.Role{identity.RoleAdmin, identity.RoleEdit, identity.RoleView} {
		name := string(role) + "-user"
		if _, err := users.CreateUser(t.Context(), identity.UserInput{Name: name, Role: role, Password: "correct horse battery"}); err != nil {
			t.Fatal(err)
		}
		login, err := users.Login(t.Context(), name, "correct horse battery", netip.MustParseAddr("127.0.0.1"))
		if err != nil {
			t.Fatal(err)
		}
		if d.clients[string(role)], err = client.New(client.Config{Server: d.url, Token: login.Token}); err != nil {
			t.Fatal(err)
		}
		d.tokens[d.clients[string(role)]] = login.Token
	}
	return d
}

func (d *desk) openApplies() {
	supervisor, err := tofutest.Supervisor()
	if err != nil {
		d.Fatal(err)
	}
	folder := d.TempDir()
	root, err := secrets.Open(d.Context(), d.store, filepath.Join(folder, "root.key"))
	if err != nil {
		d.Fatal(err)
	}
	d.applies, err = apply.New(d.Context(), apply.Config{
		Store: d.store, Folder: filepath.Join(folder, "tofu"), Root: root, Self: supervisor,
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

// declare says what is to be in the world.
func (d *desk) declare(things map[string]tofutest.Thing) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.declared = things
}

func (d *desk) spec() apply.Spec {
	d.mu.Lock()
	defer d.mu.Unlock()
	config := tofutest.Config(d.world, d.declared, tofu.Encryption(""))
	sum := sha256.Sum256(config)
	return apply.Spec{
		UID: d.uid, Tenant: "prod", Trigger: "test", Digest: hex.EncodeToString(sum[:]),
		Stages: []tofu.Stage{{Name: "all", Config: config}},
	}
}

// Plan and RestoreState make the desk an api.Planner.
func (d *desk) Plan(ctx context.Context, tenant string) (*apply.Planned, error) {
	if tenant != "prod" {
		return nil, fmt.Errorf("tenant %q: %w", tenant, store.ErrNotFound)
	}
	return d.applies.Plan(ctx, d.spec())
}

func (d *desk) RestoreState(ctx context.Context, tenant string, version int64, by string) (*apply.StateInfo, error) {
	if tenant != "prod" {
		return nil, fmt.Errorf("tenant %q: %w", tenant, store.ErrNotFound)
	}
	return d.applies.RestoreState(ctx, d.spec(), version, by)
}

// begin starts an apply of what is declared and answers it.
func (d *desk) begin() *client.Apply {
	d.Helper()
	wait.NoError(d, "the run before gives its place back", func() error {
		err := d.applies.Begin(d.Context(), d.spec())
		if err != nil && !errors.Is(err, apply.ErrRunning) {
			d.Fatal(err)
		}
		return err
	})
	return d.newest()
}

func (d *desk) newest() *client.Apply {
	d.Helper()
	list, err := d.clients["view"].Applies(d.Context(), "prod", 1)
	if err != nil || len(list) != 1 {
		d.Fatalf("the newest of %d applies: %v", len(list), err)
	}
	return &list[0]
}

// apply makes what is declared true, and answers what came of it.
func (d *desk) apply(things map[string]tofutest.Thing) *client.Apply {
	d.Helper()
	d.declare(things)
	id := d.begin().ID
	var done *client.Apply
	wait.Until(d, "the apply ends", func() (any, bool) {
		var err error
		if done, err = d.clients["view"].Apply(d.Context(), "prod", id); err != nil {
			d.Fatal(err)
		}
		return done, done.Ended()
	})
	return done
}

func (d *desk) exists(thing string) bool {
	_, err := os.Stat(filepath.Join(d.world, thing))
	return err == nil
}

// audit lists the actions that were recorded, with who did them.
func (d *desk) audit() []string {
	d.Helper()
	var out []string
	err := d.store.View(d.Context(), func(r store.Reader) error {
		rows, err := r.Scan("audit", store.Scan{})
		for _, row := range rows {
			var e struct{ Action, User, Name string }
			if err := json.Unmarshal(row.Data, &e); err != nil {
				return err
			}
			if e.Name == "prod" {
				out = append(out, e.Action+" by "+e.User)
			}
		}
		return err
	})
	if err != nil {
		d.Fatal(err)
	}
	return out
}

// status of a request with an empty object as its body, by the owner of a client; nil: by a stranger.
func (d *desk) status(c *client.Client, method, path string) int {
	d.Helper()
	req, err := http.NewRequestWithContext(d.Context(), method, d.url+path, strings.NewReader("{}"))
	if err != nil {
		d.Fatal(err)
	}
	if c != nil {
		req.Header.Set("Authorization", "Bearer "+d.tokens[c])
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		d.Fatal(err)
	}
	defer resp.Body.Close()
	return resp.StatusCode
}
