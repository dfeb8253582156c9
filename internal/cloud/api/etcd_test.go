package api_test

import (
	"context"
	"net/http"
	"slices"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// lostControlPlane has no quorum, and the given volumes.
type lostControlPlane []cloudv1.MachineVolumes

func (lostControlPlane) EtcdHasQuorum(context.Context, string) bool { return false }

func (volumes lostControlPlane) VolumesAtRisk(context.Context, string) []cloudv1.MachineVolumes {
	return volumes
}

// newEtcdFixture serves the snapshots and restores of the tenant "prod".
func newEtcdFixture(t *testing.T, controlPlane lostControlPlane) (*fixture, blob.Store) {
	p := newFixture(t, func(c *fixtureConfig) {
		c.MoreKinds = resource.Registry{api.EtcdSnapshots(), api.EtcdRestores(func() api.ControlPlanes { return controlPlane })}
	})
	archive := &etcdarchive.Archive{Blobs: blob.Dir(t.TempDir()), DeriveKey: func(use string) []byte { return []byte(use) }}
	api.RegisterSnapshotData(p.rest, p.store, archive, identityapi.Caller)
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	return p, archive.Blobs
}

func (p *fixture) putReadySnapshot(name string, trigger cloudv1.SnapshotTrigger, age time.Duration) {
	p.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		s := cloud.NewEtcdSnapshot(t, name, trigger, time.Now().Add(-age))
		s.Status.Phase = cloudv1.SnapshotReady
		return cloud.EtcdSnapshots.Create(tx, s)
	})
}

func (p *fixture) restore(spec object) *apitest.Response {
	p.t.Helper()
	return p.As("admin").Do(http.MethodPost, "/api/v1/tenants/prod/etcd-restores", object{"metadata": object{}, "spec": spec})
}

func TestRestoreNeedsConsentToEraseVolumes(t *testing.T) {
	volumes := lostControlPlane{{Paths: []string{"/var/data/db"}}}
	p, _ := newEtcdFixture(t, volumes)
	id := p.machine("10.0.0.9")
	p.bind(id, "prod", "prod-control-plane", "controlplane")
	volumes[0].Machine = id
	volumes[0].DisplayName = "cp-0"
	p.putReadySnapshot("good", cloudv1.TriggerManual, 0)
	p.restore(object{"force": true}).Want(409).WantBody("/var/data/db on machine cp-0", "--accept-volume-loss")

	spec := object{"acceptVolumeLoss": true}
	p.As("admin").Do(http.MethodPost, "/api/v1/tenants/prod/etcd-restores?dryRun=true", object{"metadata": object{}, "spec": spec}).
		WantBody("is erased, including /var/data/db")
	p.restore(spec).Want(201).WantBody("acceptedLoss", "/var/data/db")

	setPaused := func(query string, paused bool) *apitest.Response {
		patch := object{"spec": object{"paused": paused}}
		return p.As("admin").Do(http.MethodPatch, "/api/v1/tenants/prod"+query, patch, "Content-Type", "application/merge-patch+json")
	}
	setPaused("", true).Want(200)
	setPaused("?dryRun=true", false).WantBody("is erased, including /var/data/db")
}

func TestRestoreMentionsLocalVolumesThatLoseTheirClaims(t *testing.T) {
	p, _ := newEtcdFixture(t, nil)
	p.putReadySnapshot("good", cloudv1.TriggerManual, 0)
	p.bind(p.machine("10.0.0.9"), "prod", "prod-control-plane", "controlplane")
	p.update(func(tx store.Tx) error {
		tenant, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		tenant.Spec.Plugins.CSI.Type = cloud.CSILocalPath
		return cloud.Tenants.Update(tx, tenant)
	})
	p.As("admin").Do(http.MethodPost, "/api/v1/tenants/prod/etcd-restores?dryRun=true", object{"metadata": object{}, "spec": object{}}).
		WantBody("their data stays in /var/mnt/freehold-local")
}

func TestRestoreDoesNotWipeAProtectedMachine(t *testing.T) {
	p, _ := newEtcdFixture(t, nil)
	p.putReadySnapshot("good", cloudv1.TriggerManual, 0)
	id := p.machine("10.0.0.9")
	p.bind(id, "prod", "prod-control-plane", "controlplane")
	protect := func(value string) {
		p.update(func(tx store.Tx) error {
			m, err := cloud.Machines.Get(tx, id)
			if err != nil {
				return err
			}
			m.Annotations = map[string]string{meta.AnnotationProtected: value}
			return cloud.Machines.Update(tx, m)
		})
	}
	protect("true")
	p.restore(object{"acceptVolumeLoss": true}).Want(409).WantBody(id, "is protected")
	protect("false")
	p.restore(object{}).Want(201)
}

func TestRestoreDoesNotGuessTheAgeOfAnUpload(t *testing.T) {
	p, _ := newEtcdFixture(t, nil)
	p.putReadySnapshot("own", cloudv1.TriggerScheduled, time.Hour)
	p.putReadySnapshot("uploaded", cloudv1.TriggerUpload, 0)
	p.restore(object{}).Want(409).WantBody("--snapshot")
	p.restore(object{"snapshot": "uploaded"}).Want(201)
}

func TestRestoreDoesNotAssumeThatASurvivorIsCurrent(t *testing.T) {
	p, _ := newEtcdFixture(t, nil)
	p.putReadySnapshot("scheduled", cloudv1.TriggerScheduled, time.Hour)
	p.putReadySnapshot("survivor", cloudv1.TriggerManual, 0)
	p.update(func(tx store.Tx) error {
		s, err := cloud.EtcdSnapshots.Get(tx, "prod/survivor")
		if err != nil {
			return err
		}
		s.Status.WithoutQuorum = true
		return cloud.EtcdSnapshots.Update(tx, s)
	})
	p.restore(object{}).Want(409).WantBody("survivor", "scheduled", "--snapshot")
	p.restore(object{"snapshot": "survivor"}).Want(201)
}

func TestUploadEtcdSnapshot(t *testing.T) {
	p, blobs := newEtcdFixture(t, nil)
	db := string(talosim.EtcdDatabase([]byte("{}"), 1))
	upload := func(tenant, name, file string) *apitest.Response {
		path := "/api/v1/tenants/" + tenant + "/etcd-snapshots/" + name + "/data"
		return p.As("admin").Do(http.MethodPut, path, file, "Content-Type", "application/octet-stream")
	}
	p.put("/api/v1/tenants/prod/etcd-snapshots/a/data", db).Want(403)
	upload("other", "a", db).Want(404)
	upload("prod", "A_b", db).WantFailure(400, "BadRequest", "id")
	upload("prod", "a", "text").Want(400).WantBody("not an etcd database")
	upload("prod", "a", db[:8192]).Want(400).WantBody("truncated")
	upload("prod", "a", db).Want(204)
	upload("prod", "a", db).Want(409)

	snapshot := p.get("/api/v1/tenants/prod/etcd-snapshots/a").Want(200)
	if trigger := snapshot.Text("status.trigger"); trigger != "upload" {
		t.Errorf("trigger = %q, want upload", trigger)
	}
	tenant := p.get("/api/v1/tenants/prod").Text("metadata.uid")
	if keys, err := blobs.List(t.Context(), "etcd/"+tenant); !slices.Equal(keys, []string{snapshot.Text("status.key")}) {
		t.Errorf("blobs = %q, %v; want only that of the snapshot", keys, err)
	}
}

func TestRestoreDoesNotPassOverABetterSnapshot(t *testing.T) {
	for name, edit := range map[string]func(*cloud.EtcdSnapshot){
		"newer": func(s *cloud.EtcdSnapshot) { s.Status.Phase = cloudv1.SnapshotMissing },
		"older": func(s *cloud.EtcdSnapshot) { s.Status.Final = true },
	} {
		p, _ := newEtcdFixture(t, nil)
		p.putReadySnapshot("older", cloudv1.TriggerScheduled, time.Hour)
		p.putReadySnapshot("newer", cloudv1.TriggerScheduled, 0)
		p.update(func(tx store.Tx) error {
			s, err := cloud.EtcdSnapshots.Get(tx, "prod/"+name)
			if err != nil {
				return err
			}
			edit(s)
			return cloud.EtcdSnapshots.Update(tx, s)
		})
		p.restore(object{}).Want(409).WantBody(name, "--snapshot")
		p.restore(object{"snapshot": "older"}).Want(201)
	}
}
