package server_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
)

var keep = flag.String("keep", "", "write testdata/NAME.backup, a fixture for TestRestoresFixtures")

// populate creates one object of each writable kind.
func populate(t *testing.T, admin *client.Client) {
	t.Helper()
	ctx := t.Context()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	_, err := client.Users(admin).Create(ctx, &identityv1.User{Metadata: meta.Metadata{Name: "ada"}, Spec: identityv1.UserSpec{Role: "view", Password: servertest.Password}})
	must(err)
	_, err = admin.CreateToken(ctx, "ada", &identityv1.APIToken{Metadata: meta.Metadata{Name: "ci"}})
	must(err)
	_, err = client.Tenants(admin).Create(ctx, &cloudv1.Tenant{
		Metadata: meta.Metadata{Name: "prod", Labels: map[string]string{"env": "prod"}},
		Spec:     cloudv1.TenantSpec{KubernetesVersion: "1.35.0", TalosVersion: "1.12.6", PodNetwork: []string{"10.244.0.0/16"}, ServiceNetwork: []string{"10.96.0.0/12"}},
	})
	must(err)
	_, err = client.NodeGroups(admin, "prod").Create(ctx, &cloudv1.NodeGroup{
		Metadata: meta.Metadata{Name: "cp", Labels: map[string]string{cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}},
		Spec:     cloudv1.NodeGroupSpec{Count: 3, ProviderClass: "metal"},
	})
	must(err)
	_, err = client.ConfigPatches(admin, "prod").Create(ctx, &cloudv1.ConfigPatch{
		Metadata: meta.Metadata{Name: "ntp"}, Spec: cloudv1.ConfigPatchSpec{Patch: "machine:\n  time:\n    servers: [ntp.example.com]\n"},
	})
	must(err)
	_, err = client.Machines(admin).Create(ctx, &cloudv1.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: "10.0.0.9:50000"}})
	must(err)
	h := admin.Hub()
	_, err = h.RegisterNode(ctx, hubv1.NodeRegistration{NodeID: "edge", Labels: map[string]string{"site": "berlin"}}, client.MutationOptions{})
	must(err)
	version, err := h.PublishConfig(ctx, hubv1.ConfigContent{Engine: "benthos", Content: "input:\n  generate: {mapping: 'root = 1'}\noutput:\n  drop: {}\n"}, client.MutationOptions{})
	must(err)
	_, err = h.SetDesiredState(ctx, "edge", "orders", hubv1.DesiredState{State: "running", ConfigVersion: version.ConfigVersion}, client.MutationOptions{})
	must(err)
}

// readAll returns the objects that populate created.
func readAll(t *testing.T, c *client.Client) map[string]any {
	t.Helper()
	ctx := t.Context()
	out := map[string]any{}
	keep := func(name string, v any, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		out[name] = v
	}
	user, err := client.Users(c).Get(ctx, "ada")
	keep("user", user, err)
	tokens, err := client.Tokens(c, "ada").List(ctx, client.ListOptions{})
	keep("tokens", tokens.Items, err)
	tenant, err := client.Tenants(c).Get(ctx, "prod")
	keep("tenant", tenant, err)
	group, err := client.NodeGroups(c, "prod").Get(ctx, "cp")
	keep("node group", group, err)
	patch, err := client.ConfigPatches(c, "prod").Get(ctx, "ntp")
	keep("patch", patch, err)
	machines, err := client.Machines(c).List(ctx, client.ListOptions{})
	keep("machines", machines.Items, err)
	node, err := c.Hub().Node(ctx, "edge")
	keep("node", node.Labels, err)
	stream, err := c.Hub().Stream(ctx, "edge", "orders")
	keep("stream", stream.Desired, err)
	entries, err := c.Audit(ctx, client.AuditFilter{Resource: "tenant/prod"}, 0)
	keep("audit", entries, err)
	return out
}

// spoolState leaves a state in dir, as a run does that cannot reach the server.
func spoolState(t *testing.T, dir server.DataDir, uid string) {
	t.Helper()
	const state = `{"serial":1,"lineage":"l","meta":{"key_provider.pbkdf2.tenant":"e30="},"encrypted_data":"eA==","encryption_version":"v0"}`
	spool := filepath.Join(dir.Join("tofu"), uid, "runs", "r", "spool")
	if err := errors.Join(os.MkdirAll(spool, 0o700), os.WriteFile(filepath.Join(spool, "1.tfstate"), []byte(state), 0o600)); err != nil {
		t.Fatal(err)
	}
}

func TestBackupAndRestore(t *testing.T) {
	dir := server.DataDir(t.TempDir())
	s := startOn(t, dir)
	admin := s.Admin
	populate(t, admin)
	before := readAll(t, admin)
	file := filepath.Join(t.TempDir(), "it.backup")
	// Spool an undelivered state for this tenant, and for many deleted ones, which must not hide it.
	tenant := before["tenant"].(*cloudv1.Tenant)
	uids := []string{tenant.Metadata.UID}
	for i := range 50 {
		uids = append(uids, fmt.Sprintf("00000000-0000-4000-8000-%012d", i))
	}
	if err := s.Store.Update(t.Context(), func(tx store.Tx) error { return tx.PutBlob("cloud/tenants/"+uids[0]+"/marker", []byte("x")) }); err != nil {
		t.Fatal(err)
	}
	for _, uid := range uids {
		spoolState(t, dir, uid)
	}
	m, err := server.Backup(t.Context(), server.Storage{Data: dir}, file, "", "test")
	if err != nil {
		t.Fatal(err)
	}
	if *keep != "" {
		if _, err := server.Backup(t.Context(), server.Storage{Data: dir}, filepath.Join("testdata", *keep+".backup"), "", *keep); err != nil {
			t.Fatal(err)
		}
	}
	if !slices.ContainsFunc(m.Files, func(f backup.File) bool { return strings.Contains(f.Name, uids[0]) }) {
		t.Errorf("backup lacks the spooled state: %+v", m.Files)
	}
	for _, f := range m.Files {
		if strings.Contains(f.Name, "00000000") {
			t.Errorf("backup contains %s, which belongs to no tenant", f.Name)
		}
	}

	restored := server.DataDir(filepath.Join(t.TempDir(), "data"))
	if _, err := server.Restore(t.Context(), server.Storage{Data: restored}, file, ""); err != nil {
		t.Fatal(err)
	}
	after := readAll(t, startOn(t, restored).Admin)
	if diff := cmp.Diff(before, after); diff != "" {
		t.Error(diff)
	}
	if _, err := server.Restore(t.Context(), server.Storage{Data: restored}, file, ""); err == nil || !strings.Contains(err.Error(), "is not empty") {
		t.Errorf("restore into a used directory: %v", err)
	}
}

func TestServerRefusesInterruptedRestore(t *testing.T) {
	config := servertest.Config(t)
	config.Data = server.DataDir(t.TempDir())
	if err := os.Mkdir(config.Data.Join(".restore-1"), 0o700); err != nil {
		t.Fatal(err)
	}
	err := server.Run(t.Context(), config, func(context.Context, *server.Server) error { return errors.New("it started") })
	if !strings.Contains(err.Error(), "restore again") {
		t.Error(err)
	}
}

func TestEncryptedBackupIsStagedInTempDir(t *testing.T) {
	st, file := server.Storage{Data: server.DataDir(t.TempDir())}, filepath.Join(t.TempDir(), "backup")
	startOn(t, st.Data).Stop()
	t.Setenv("TMPDIR", "/missing")
	if _, err := server.Backup(t.Context(), st, file, "passphrase", "test"); err == nil || !strings.Contains(err.Error(), "/missing") {
		t.Errorf("got %v, want a failure to use TMPDIR", err)
	}
}

func TestFailedRestoreLeavesDirectoryEmpty(t *testing.T) {
	file := filepath.Join(t.TempDir(), "broken")
	if err := os.WriteFile(file, []byte("no backup"), 0o600); err != nil {
		t.Fatal(err)
	}
	dir := server.DataDir(t.TempDir())
	if _, err := server.Restore(t.Context(), server.Storage{Data: dir}, file, ""); !errors.Is(err, backup.ErrCorrupt) {
		t.Errorf("%v", err)
	}
	if left, err := os.ReadDir(string(dir)); err != nil || len(left) > 0 {
		t.Errorf("left %v, %v", left, err)
	}
	if _, err := server.Backup(t.Context(), server.Storage{Data: dir}, file, "", "test"); err == nil {
		t.Error("Backup succeeded without a database")
	}
}

// A failure means that a stored format has changed; see CONTRIBUTING.md. To add a fixture:
//
//	go test ./internal/server -run TestBackupAndRestore -keep NAME
func TestRestoresFixtures(t *testing.T) {
	files, err := filepath.Glob("testdata/*.backup")
	if err != nil || len(files) == 0 {
		t.Fatal("no fixtures:", err)
	}
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			dir := server.DataDir(filepath.Join(t.TempDir(), "data"))
			if _, err := server.Restore(t.Context(), server.Storage{Data: dir}, file, ""); err != nil {
				t.Fatal(err)
			}
			s := startOn(t, dir)
			admin := s.Admin
			got := readAll(t, admin)
			tenant, group := got["tenant"].(*cloudv1.Tenant), got["node group"].(*cloudv1.NodeGroup)
			if tenant.Spec.KubernetesVersion != "1.35.0" || tenant.Metadata.Labels["env"] != "prod" || group.Spec.Count != 3 {
				t.Errorf("%+v, %+v", tenant, group)
			}
			s.Login(t, "ada", servertest.Password)
			_, err := client.Tenants(admin).Modify(t.Context(), "prod", func(t *cloudv1.Tenant) error { t.Metadata.Labels["env"] = "test"; return nil })
			if err != nil {
				t.Errorf("update tenant: %v", err)
			}
			s.RawClient(t, "").Do(http.MethodGet, "/readyz", nil).Want(http.StatusOK)
		})
	}
}
