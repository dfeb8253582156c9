package server_test

import (
	"bytes"
	"encoding/base64"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	atlasv1 "freehold.dev/freehold/api/atlas"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
)

func readRootKey(t *testing.T, path string) *secrets.Root {
	t.Helper()
	text, err := os.ReadFile(path)
	check(t, err)
	root, err := secrets.Parse(path, text)
	check(t, err)
	return root
}

func writeRootKey(t *testing.T) string {
	t.Helper()
	root, err := secrets.Generate()
	path := filepath.Join(t.TempDir(), "key")
	check(t, err, os.WriteFile(path, root.Export(), 0o600))
	return path
}

func wantRefusal(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got the error %v, want one with %q", err, text)
	}
}

// sealedValue is a stored ciphertext.
type sealedValue struct {
	purpose string
	data    []byte
}

// sealedValues returns the ciphertexts that TestRotateRootKey has caused.
func sealedValues(t *testing.T, s *servertest.Server) (values []sealedValue) {
	t.Helper()
	encoded := regexp.MustCompile(`"(?:value|key|sealed)":"([^"]+)"`)
	add := func(purpose string, document []byte) {
		match := encoded.FindSubmatch(document)
		if match == nil {
			t.Errorf("%s has no ciphertext: %s", purpose, document)
			return
		}
		data, _ := base64.StdEncoding.DecodeString(string(match[1]))
		values = append(values, sealedValue{purpose, data})
	}
	check(t, s.Store.View(t.Context(), func(r store.Reader) error {
		for name, purpose := range map[string]string{record.Prefix + "uid/key": "uid", "atlas/backup-keys": "atlas/backup-keys", "atlas/ca": "atlas/ca"} {
			data, err := r.Blob(name)
			if err != nil {
				return err
			}
			values = append(values, sealedValue{purpose, data})
		}
		for kind, prefix := range map[string]string{"secret": "hub/secret/", atlas.StoragePools.Kind.Name: "storagepool/"} {
			object, err := r.Get(kind, "sealed")
			if err != nil {
				return err
			}
			add(prefix+"sealed", object.Spec)
		}
		rows, err := r.Scan("idempotency", store.Scan{})
		for _, row := range rows {
			add("hub idempotency "+row.Key, row.Data)
		}
		return err
	}))
	return values
}

func TestRotateRootKey(t *testing.T) {
	t.Setenv("PATH", t.TempDir()) // without Ceph's commands
	ctx, dir := t.Context(), server.DataDir(t.TempDir())
	rotation := server.Rotation{Data: dir}
	s := startOn(t, dir)
	old := readRootKey(t, dir.Join("root.key"))
	api := s.RawClient(t, s.Token)
	api.Do(http.MethodPost, "/api/v1/secrets", `{"metadata": {"name": "sealed"}, "spec": {"name": "db", "value": "hunter2"}}`).Want(http.StatusCreated)
	api.Do(http.MethodPost, "/api/v1/storage-pools", `{"metadata": {"name": "sealed"},
		"spec": {"driver": "ceph", "ceph": {"monitors": ["127.0.0.1"], "pool": "rbd", "user": "u", "key": "`+atlastest.CephKey+`"}}}`).Want(http.StatusCreated)
	register := func() string {
		return api.Do(http.MethodPost, "/api/v1/nodes", `{"node_id": "edge"}`, "Idempotency-Key", "once").Want(http.StatusCreated).Text("enrollment_token")
	}
	enrollment := register()
	token, err := s.Admin.CreateToken(ctx, "admin", &identityv1.APIToken{Metadata: meta.Metadata{Name: "monitoring"}})
	check(t, err)
	check(t, s.Store.Update(ctx, func(tx store.Tx) error {
		check(t, tx.PutBlob("atlas/backup-keys", old.Seal(nil, "atlas/backup-keys")))
		return tx.PutBlob(record.Prefix+"uid/key", old.Seal([]byte("passphrase"), "uid"))
	}))
	before, session := sealedValues(t, s), s.Token
	s.Stop()

	check(t, server.RotateRootKey(ctx, rotation))
	s = startOn(t, dir)
	current, after := readRootKey(t, dir.Join("root.key")), sealedValues(t, s)
	if len(after) != len(before) {
		t.Errorf("%d values became %d", len(before), len(after))
	}
	for _, value := range after {
		if _, err := old.Unseal(value.data, value.purpose); err == nil {
			t.Errorf("the old key decrypts %s", value.purpose)
		}
		original := before[slices.IndexFunc(before, func(v sealedValue) bool { return v.purpose == value.purpose })]
		want, oldErr := old.Unseal(original.data, value.purpose)
		got, err := current.Unseal(value.data, value.purpose)
		if oldErr != nil || err != nil || !bytes.Equal(got, want) {
			t.Errorf("%s has changed: %v, %v", value.purpose, oldErr, err)
		}
	}
	s.RawClient(t, session).Do(http.MethodGet, "/api/v1/secrets", nil).Want(http.StatusUnauthorized)
	api = s.RawClient(t, token.Token)
	if register() != enrollment {
		t.Error("a retried request got another response")
	}
	api.Do(http.MethodGet, "/api/v1/audit", nil).WantBody("rotate-root-key")
	s.RawClient(t, "").Do(http.MethodPost, "/agent/v1/enroll", agentv1.EnrollRequest{
		NodeID: "edge", EnrollmentToken: enrollment, PublicKey: base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{9}, 32)),
		BootID: "boot-1", BootSeq: 1, AgentVersion: "v1", ProtocolVersion: agentv1.ProtocolVersion,
	}).Want(http.StatusForbidden)
}

// TestEverySealedValueIsResealed fails when a package starts to seal values, but the rotation omits them.
func TestEverySealedValueIsResealed(t *testing.T) {
	rotation, err := os.ReadFile("rotate.go")
	check(t, err)
	seals := regexp.MustCompile(`\.Seal\((\[\]byte|plain|data|key)`)
	check(t, filepath.WalkDir("..", func(path string, entry fs.DirEntry, err error) error {
		if entry != nil && entry.Name() == "node_modules" {
			return fs.SkipDir
		}
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		source, err := os.ReadFile(path)
		name := filepath.Base(filepath.Dir(path))
		isRotation := name == "secrets" || name == "server"
		if seals.Match(source) && !isRotation && !bytes.Contains(rotation, []byte(name+".Reseal")) {
			t.Errorf("%s seals values, but RotateRootKey does not call %s.Reseal", path, name)
		}
		return err
	}))
}

func TestRotateSuppliedRootKey(t *testing.T) {
	config := servertest.Config(t)
	config.RootKeyFile = writeRootKey(t)
	servertest.Start(t, config).Stop()
	rotation := server.Rotation{Data: config.Data, RootKeyFile: config.RootKeyFile}
	wantRefusal(t, server.RotateRootKey(t.Context(), rotation), "--new-key-file is required")
	rotation.NewKeyFile = config.RootKeyFile
	wantRefusal(t, server.RotateRootKey(t.Context(), rotation), "already used")

	rotation.NewKeyFile = writeRootKey(t)
	check(t, server.RotateRootKey(t.Context(), rotation))
	check(t, server.RotateRootKey(t.Context(), rotation)) // as after a kill just before the command's output
	wantRefusal(t, server.Run(t.Context(), config, nil), "is not the root key")
	config.RootKeyFile = rotation.NewKeyFile
	servertest.Start(t, config)
}

func TestEarlierBackupGetsTheCurrentKeys(t *testing.T) {
	ctx, config := t.Context(), servertest.Config(t)
	_, err := server.RotateTLSKey(ctx, server.Rotation{Data: config.Data})
	wantRefusal(t, err, "no server database")
	servertest.Start(t, config).Stop()
	original := server.Rotation{Data: config.Data}
	_, err = server.RotateTLSKey(ctx, original)
	wantRefusal(t, err, "--tls-cert")
	key, err := pki.ServingKey(string(config.Data))
	check(t, err, pki.SetServingKey(string(config.Data), key))

	file := filepath.Join(t.TempDir(), "backup")
	_, err = server.Backup(ctx, original.Storage, file, "", "test")
	check(t, err, server.RotateRootKey(ctx, original))
	want, err := server.RotateTLSKey(ctx, original)
	check(t, err)

	restored := server.Storage{Data: server.DataDir(t.TempDir())}
	_, err = server.Restore(ctx, restored, file, "")
	check(t, err, server.RotateRootKey(ctx, server.Rotation{Storage: restored, NewKeyFile: config.Data.Join("root.key")}))
	got, err := server.RotateTLSKey(ctx, server.Rotation{Storage: restored, NewKeyFile: config.Data.Join("tls.key")})
	check(t, err)
	if got != want || !readRootKey(t, restored.Data.Join("root.key")).Equal(readRootKey(t, config.Data.Join("root.key"))) {
		t.Error("the restored server does not have the current keys")
	}
	// The commands are repeated after an interruption, or for a key that was never rotated.
	err = server.RotateRootKey(ctx, server.Rotation{Storage: restored, NewKeyFile: config.Data.Join("root.key")})
	wantRefusal(t, err, "it is the current one")
	_, err = server.RotateTLSKey(ctx, server.Rotation{Storage: restored, NewKeyFile: config.Data.Join("tls.key")})
	wantRefusal(t, err, "it is the current one")
	startOn(t, restored.Data)
}

func TestRotationWaitsForStreamNodes(t *testing.T) {
	ctx, dir := t.Context(), server.DataDir(t.TempDir())
	s := startOn(t, dir)
	s.RawClient(t, s.Token).Do(http.MethodPost, "/api/v1/nodes", `{"node_id": "edge"}`).Want(http.StatusCreated)
	check(t, s.Store.Update(ctx, func(tx store.Tx) error {
		vm := &atlas.VM{Name: "edge", Spec: atlasv1.VirtualMachineSpec{StreamNode: true}}
		check(t, atlas.VMs.Create(tx, vm))
		node, err := hub.Nodes.Get(tx, "edge")
		check(t, err)
		node.Annotations = map[string]string{"freehold.dev/vm-uid": vm.UID}
		return hub.Nodes.Update(tx, node)
	}))
	s.Stop()

	rotation := server.Rotation{Data: dir}
	wantRefusal(t, server.RotateRootKey(ctx, rotation), "stream nodes, and could not do so afterward: edge")
	rotation.Force = true
	check(t, server.RotateRootKey(ctx, rotation))
	check(t, startOn(t, dir).Store.View(ctx, func(r store.Reader) error {
		node, err := hub.Nodes.Get(r, "edge")
		if err == nil && node.Status.Enrollment != nil {
			t.Error("the token that the old key derives is still valid")
		}
		return err
	}))
}

func TestRotationExplainsWrongDataDirectory(t *testing.T) {
	parent := server.DataDir(t.TempDir())
	packaged := server.DataDir(parent.Join("server"))
	rotate := func(dir server.DataDir) error {
		return server.RotateRootKey(t.Context(), server.Rotation{Data: dir})
	}
	check(t, os.Mkdir(string(packaged), 0o000))
	wantRefusal(t, rotate(parent), "--data "+string(packaged))
	if os.Geteuid() != 0 { // root can read any directory
		wantRefusal(t, rotate(packaged), "as the server's user")
	}
}
