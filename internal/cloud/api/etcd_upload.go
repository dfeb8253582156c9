package api

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"k8s.io/apimachinery/pkg/util/validation"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxUploadBytes is twice the largest database that etcd recommends.
const maxUploadBytes = 16 << 30

func (s *snapshotData) registerUpload(a *rest.API) {
	a.Handle(rest.Operation{
		Method: http.MethodPut, Path: snapshotDataPath, ID: "upload-etcd-snapshot", Access: rest.Admin,
		Summary: "Upload an etcd snapshot", Tags: []string{"Tenants"}, Consumes: "application/octet-stream", MaxBody: maxUploadBytes,
		Description: "Creates an etcd snapshot from a snapshot file or a member's database file, and returns 204. " +
			"A failed upload stores nothing and can be repeated.",
	}, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := s.uploadSnapshot(w, r); err != nil {
			a.Fail(w, r, err)
		}
	}))
	doc := a.OpenAPI().Paths[snapshotDataPath].Put
	doc.Parameters[0].Description = "The tenant's name."
	doc.Parameters[1].Description = "The name of the new snapshot."
	doc.Responses["204"] = &huma.Response{Description: "The snapshot was stored."}
}

// uploadSnapshot stores the blob before it creates the object, so that a failed upload leaves
// nothing behind. The snapshot controller adopts the blob if the server stops in between.
func (s *snapshotData) uploadSnapshot(w http.ResponseWriter, r *http.Request) error {
	ctx := r.Context()
	tenant, name := r.PathValue("name"), r.PathValue("id")
	if problems := validation.IsDNS1123Label(name); len(problems) > 0 {
		return invalidField("id", strings.Join(problems, "; "))
	}
	var snapshot *cloud.EtcdSnapshot
	err := s.Store.View(ctx, func(rd store.Reader) error {
		t, err := checkUpload(rd, tenant, name)
		if err == nil {
			snapshot = cloud.NewEtcdSnapshot(t, name, cloudv1.TriggerUpload, time.Now())
		}
		return err
	})
	if err != nil {
		return err
	}
	w, body := rest.Bulk(w, r, etcdarchive.StallTimeout)
	if err := s.storeUpload(ctx, snapshot.Status.Key, body); err != nil {
		return err
	}
	// The data has arrived, so finish even if the client has gone.
	ctx = context.WithoutCancel(ctx)
	if err := s.createUploaded(ctx, snapshot); err != nil {
		return errors.Join(err, s.Snapshots.Blobs.Delete(ctx, snapshot.Status.Key))
	}
	w.WriteHeader(http.StatusNoContent)
	return nil
}

// checkUpload returns the tenant if it can get a new snapshot with the given name.
func checkUpload(r store.Reader, tenant, name string) (*cloud.Tenant, error) {
	t, err := cloud.Tenants.Get(r, tenant)
	switch {
	case errors.Is(err, store.ErrNotFound):
		return nil, rest.NotFound("tenant %q not found", resource.Truncate(tenant))
	case err != nil:
		return nil, fmt.Errorf("read tenant %q: %w", tenant, err)
	case t.Deleting():
		return nil, rest.Conflict("tenant %q is being deleted", tenant)
	}
	switch _, err := cloud.EtcdSnapshots.Get(r, cloud.SubName(tenant, name)); {
	case err == nil:
		return nil, rest.Conflict("etcd snapshot %q already exists; choose another name", name)
	case !errors.Is(err, store.ErrNotFound):
		return nil, fmt.Errorf("read etcd snapshot %q: %w", name, err)
	}
	return t, nil
}

func (s *snapshotData) storeUpload(ctx context.Context, key string, body io.Reader) error {
	err := s.Snapshots.Put(ctx, key, etcdarchive.FromDatabase(body))
	if err == nil {
		return nil
	}
	// Closing the connection while the client is sending would lose the response.
	if _, errBody := io.Copy(io.Discard, body); errBody != nil {
		return rest.BadRequest("upload the etcd snapshot: read the request body: %s", errBody)
	}
	if errors.Is(err, etcdarchive.ErrCorrupt) {
		return rest.BadRequest("upload the etcd snapshot: %s", err)
	}
	return rest.Unavailable("store the etcd snapshot: %s", err)
}

func (s *snapshotData) createUploaded(ctx context.Context, snapshot *cloud.EtcdSnapshot) error {
	tenant, name := cloud.SplitName(snapshot.Name)
	return s.Store.Update(ctx, func(tx store.Tx) error {
		existing, err := cloud.EtcdSnapshots.Get(tx, snapshot.Name)
		if err == nil && existing.Status.Key == snapshot.Status.Key {
			return nil // The controller has adopted the blob.
		}
		t, err := checkUpload(tx, tenant, name)
		if err != nil {
			return err
		}
		if !cloud.OwnsSnapshot(t, snapshot) {
			return rest.Conflict("tenant %q was deleted during the upload", tenant)
		}
		return cloud.EtcdSnapshots.Create(tx, snapshot)
	})
}
