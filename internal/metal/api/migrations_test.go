package api_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"maps"
	"path/filepath"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// fakeSender describes every file as 4 KiB and sends nothing.
type fakeSender struct{ migration.Sender }

func (fakeSender) Describe(paths []string) (s metalv1.SourceSnapshot, _ error) {
	for _, path := range paths {
		s.Files, s.SizeBytes = append(s.Files, metalv1.SourceFile{Name: filepath.Base(path), LengthBytes: 4096}), s.SizeBytes+4096
	}
	return s, nil
}

func (fakeSender) OfferFiles(migration.Ref, metalv1.StreamRequest, []string) metalv1.Stream {
	return metalv1.Stream{Port: 9002, Ticket: "V6JM4QZKXW2T7HPRB5DYCNLGFA"}
}

func (fakeSender) Cancel(string) {}

// newSource returns a real source without a controller, whose disk gains a layer with each export.
func (r *fixture) newSource(tokens *token.Store) *migration.Source {
	var layers []string
	return migration.NewSource(migration.SourceConfig{
		Store: r.store, Sender: fakeSender{}, Now: time.Now, Logger: discard(),
		ExportDisk: func(context.Context, string, bool) (_, _ []string, _ error) {
			layers = append(layers, fmt.Sprintf("disk.%d.qcow2", len(layers)))
			return append([]string{}, layers...), nil, nil
		},
		ReclaimState: func(context.Context, string) error { return nil },
		DiskFault:    func() error { return nil },
		ExportImage:  func(metalv1.ImageSpec) []string { return []string{"rootfs"} },
		CheckGrant: func(v store.Reader, text string, want token.MigrationGrant) error {
			if !r.requireGrant {
				return nil
			}
			return tokens.CheckMigration(v, text, want)
		},
	})
}

func (r *fixture) createWithDisk(id string) {
	r.t.Helper()
	spec := fullSpec()
	delete(spec, "network") // addresses are unique
	r.put("/v1/vms/"+id, spec).Want(202)
	r.observe(id, func(rec *vm.Record) { rec.Status.Checkpoint.HasDisk = true })
}

// setStep records a migration whose transfers are complete at the given step.
func (r *fixture) setStep(id string, step migration.Step) {
	r.t.Helper()
	err := r.store.Update(r.t.Context(), func(tx store.Tx) error {
		m, err := migration.Records.Get(tx, id)
		if err != nil {
			return err
		}
		disk := metalv1.Transfer{Sequence: 1, StartedAt: noon, FinishedAt: new(noon.Add(9 * time.Second)), TransferredMiB: 900, TotalMiB: 900, Completed: true}
		m.Status.Step, m.Status.Transfers, m.Status.DowntimeMS = step, []metalv1.Transfer{disk, {Sequence: 2}}, new(int64(85))
		m.Status.Committed = step == migration.StepReady
		return migration.Records.Update(tx, m)
	})
	if err != nil {
		r.t.Fatal(err)
	}
}

func TestCreateMigration(t *testing.T) {
	r := newFixture(t)
	r.createWithDisk("here")
	spec := func(changes object) object {
		s := object{"virtual_machine_id": "web-1", "source": "https://192.0.2.11:9001"}
		maps.Copy(s, changes)
		return s
	}
	for field, changes := range map[string][]object{
		"virtual_machine_id": {{"virtual_machine_id": "../x"}},
		"source":             {{"source": "http://192.0.2.11:9001"}, {"source": "192.0.2.11:9001"}, {"source": "https://a:b@h:1"}, {"source": "https://h:1/v1"}},
		"mode":               {{"mode": "warm"}},
		"resize.memory_mib":  {{"resize": object{"memory_mib": -1}}},
		"throughput_mibps":   {{"throughput_mibps": -1}},
	} {
		for _, c := range changes {
			r.put("/v1/migrations/m", spec(c)).WantMetalError(400, "invalid_request", false, field)
		}
	}
	r.put("/v1/migrations/M", spec(nil)).WantMetalError(400, "invalid_request", false, "id")
	r.put("/v1/migrations/m", spec(object{"resize": object{"memory_mib": 8192}})).WantMetalError(409, "insufficient_capacity", false)
	r.put("/v1/migrations/m", spec(object{"virtual_machine_id": "here"})).WantMetalError(409, "conflict", false, "already exists")
	for _, route := range []string{"GET ", "POST /abort", "POST /finish", "POST /abort?force=true"} {
		method, path, _ := strings.Cut(route, " ")
		r.as("atlas", r.atlas).Do(method, "/v1/migrations/m"+path, nil).WantMetalError(404, "not_found", false)
	}

	r.put("/v1/migrations/m", spec(nil)).Want(202)
	r.put("/v1/migrations/m", spec(object{"mode": "cold", "grant": "renewed"})).Want(202)
	r.put("/v1/migrations/m", spec(object{"mode": "live"})).WantMetalError(409, "conflict", false)
	r.put("/v1/migrations/other", spec(nil)).WantMetalError(409, "conflict", false, "migration m ")
	r.post("/v1/migrations/m/finish", nil).WantMetalError(409, "conflict", false, "not ready")
	r.post("/v1/migrations/m/finish?force=true", nil).WantMetalError(409, "conflict", false)
	r.post("/v1/migrations/m/abort", nil).Want(202)
	r.post("/v1/migrations/m/abort", nil).Want(202)
	r.post("/v1/migrations/m/finish", nil).WantMetalError(409, "conflict", false, "aborted")
}

func TestAbortCanKeepWrites(t *testing.T) {
	r := newFixture(t)
	for _, id := range []string{"early", "late"} {
		r.put("/v1/migrations/"+id, object{"virtual_machine_id": id, "source": "https://192.0.2.11:9001"}).Want(202)
	}
	r.setStep("late", migration.StepReady)
	r.post("/v1/migrations/early/abort?keep_writes=true", nil).Want(202)
	r.post("/v1/migrations/late/abort?keep_writes=true", nil).WantMetalError(409, "conflict", false, "losing writes")
}

// source calls a coordination route of migration m.
func (r *fixture) source(client, route, query string, body any) *apitest.Response {
	r.t.Helper()
	method, path, _ := strings.Cut(route, " ")
	return r.as(client, r.coord).Do(method, "/v1/migrations/m"+path+"?"+query, body)
}

func TestSourceLock(t *testing.T) {
	const query = "virtual_machine_id=web-1"
	r := newFixture(t)
	r.source("node", "PUT /source", query, nil).WantMetalError(404, "not_found", false)
	r.createWithDisk("web-1")
	r.source("node", "PUT /source", query, nil).Want(200)
	r.source("node", "PUT /source", query, nil).Want(200)
	for route, body := range map[string]any{
		"PUT /source": nil, "POST /snapshot": nil, "POST /stream": object{"sequence": 0}, "POST /stop": nil, "POST /start": nil, "POST /destroy": nil, "DELETE ": nil,
	} {
		r.source("node", route, "", body).WantMetalError(400, "invalid_request", false, "virtual_machine_id")
		r.source("node", route, "virtual_machine_id=other", body).WantMetalError(409, "conflict", false)
		r.source("posing", route, query, body).WantMetalError(403, "forbidden", false)
	}
	r.as("node", r.coord).Do("PUT", "/v1/migrations/second/source?"+query, nil).WantMetalError(409, "conflict", false, "migration m;")
	r.source("node", "POST /snapshot", query, object{"received_sequence": 3}).WantMetalError(409, "conflict", false, "received_sequence")
	r.source("node", "POST /stream", query, object{"sequence": 0, "resume_token": "x"}).WantMetalError(400, "invalid_request", false, "resume_token")
	r.source("node", "POST /destroy", query, nil).WantMetalError(409, "conflict", false)
	r.put("/v1/vms/web-1", fullSpec()).WantMetalError(409, "conflict", false)
	r.put("/v1/vms/web-1/ssh-keys", object{"ssh_keys": []any{}}).WantMetalError(409, "conflict", false, "migration m;")
	r.delete("/v1/vms/web-1").WantMetalError(409, "conflict", false)

	// Only an operator can release a stopped source without its destination.
	r.source("node", "POST /stop", query, nil).WantMetalError(503, "unavailable", true)
	r.source("node", "DELETE ", query, nil).WantMetalError(409, "conflict", false)
	r.post("/v1/migrations/m/abort", nil).WantMetalError(404, "not_found", false)
	r.put("/v1/migrations/m", object{"virtual_machine_id": "other", "source": "https://192.0.2.11:9001"}).Want(202)
	r.setStep("m", migration.StepCompleted) // an earlier migration to this host must not hide the source
	r.post("/v1/migrations/m/abort?force=true", nil).Want(202)
	r.source("node", "POST /destroy", query, nil).WantMetalError(409, "conflict", false)
	r.source("node", "PUT /source", query, nil).WantMetalError(409, "conflict", false)
	r.delete("/v1/vms/web-1").Want(202)
}

func TestSourceWithdrawsOnlyAGuestThatItHasNotStopped(t *testing.T) {
	const query, withdraw = "virtual_machine_id=web-1", "/v1/migrations/m/abort?force=true&keep_writes=true"
	for _, stopped := range []bool{false, true} {
		r := newFixture(t)
		r.createWithDisk("web-1")
		r.source("node", "PUT /source", query, nil).Want(200)
		if stopped {
			r.source("node", "POST /stop", query, nil).WantMetalError(503, "unavailable", true)
			r.post(withdraw, nil).WantMetalError(409, "conflict", false)
			r.delete("/v1/vms/web-1").WantMetalError(409, "conflict", false)
			continue
		}
		r.post(withdraw, nil).Want(202)
		r.post(withdraw, nil).Want(202)
		r.source("node", "POST /stop", query, nil).WantMetalError(409, "conflict", false, "released")
		r.delete("/v1/vms/web-1").Want(202)
	}
}

func TestWithdrawnMigrationCannotLockTheSourceLater(t *testing.T) {
	const query, withdraw = "virtual_machine_id=web-1", "/v1/migrations/m/abort?force=true&keep_writes=true"
	r := newFixture(t)
	r.createWithDisk("web-1")
	r.post(withdraw, nil).WantMetalError(404, "not_found", false)
	r.post(withdraw, nil).WantMetalError(404, "not_found", false)
	r.source("node", "PUT /source", query, nil).WantMetalError(409, "conflict", false, "withdrawn")
	r.source("node", "POST /stop", query, nil).WantMetalError(404, "not_found", false)
	r.delete("/v1/vms/web-1").Want(202)
}

func TestMigrationGrants(t *testing.T) {
	r := newFixture(t)
	r.requireGrant = true
	r.createWithDisk("web-1")
	_, untrusted, _ := ed25519.GenerateKey(nil)
	sign := func(key ed25519.PrivateKey, age time.Duration, migration, vm, destination string) string {
		signer := metal.Signer{KeyID: "k1", Key: key, TTL: time.Minute, Now: func() time.Time { return time.Now().Add(-age) }}
		text, err := signer.MigrationGrant(migration, vm, destination)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	for _, grant := range []string{
		"", r.consoleToken("web-1", metalv1.ConsoleTTY), sign(untrusted, 0, "m", "web-1", "host-1"), sign(r.key, time.Hour, "m", "web-1", "host-1"),
		sign(r.key, 0, "other", "web-1", "host-1"), sign(r.key, 0, "m", "other", "host-1"), sign(r.key, 0, "m", "web-1", "other"),
	} {
		r.source("node", "PUT /source", "virtual_machine_id=web-1", object{"grant": grant}).WantMetalError(403, "forbidden", false, "grant")
	}
	r.source("node", "PUT /source", "virtual_machine_id=web-1", object{"grant": sign(r.key, 0, "m", "web-1", "host-1")}).Want(200)
}
