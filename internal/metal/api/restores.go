package api

import (
	"context"
	"io"
	"math"
	"net/http"
	"time"

	"github.com/danielgtaylor/huma/v2"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	restorePointPath = vmPath + "/restore-points/{restore_point}"
	restorePath      = vmPath + "/restores/{restore}"
	tagRestores      = "Restores"

	// uploadStallTimeout is how long an upload may go without data.
	uploadStallTimeout = 5 * time.Minute
	// maxRestoreBytes leaves room for UEFI variables and the state of a TPM in base64.
	maxRestoreBytes = 4 << 20
)

// Restores manages restore points and restores. See restore.Manager for the contract.
type Restores interface {
	CreatePoint(ctx context.Context, vmID, id string) (*metalv1.RestorePoint, error)
	DeletePoint(ctx context.Context, vmID, id string) error
	Create(ctx context.Context, vmID, id string, spec metalv1.RestoreSpec) (*metalv1.Restore, error)
	Upload(ctx context.Context, vmID, id, disk string, extents io.Reader) error
	Commit(ctx context.Context, vmID, id string) (*metalv1.Restore, error)
	Delete(ctx context.Context, vmID, id string) error
}

// RestorePath holds the parameters of a restore route.
type RestorePath struct {
	FencedVM
	Restore string `path:"restore" doc:"Restore ID: 1 to 64 characters of a-z, 0-9 and '-'."`
}

type (
	restorePointInput struct {
		FencedVM
		RestorePoint string `path:"restore_point" doc:"Restore point ID: 1 to 64 characters of a-z, 0-9 and '-'."`
	}
	restoreInput struct {
		RestorePath
		Body metalv1.RestoreSpec
	}
)

func (s *Server) registerRestores() {
	rest.Register(s.api, route(tagRestores, http.MethodPut, restorePointPath, "create-restore-point", 0, "Capture all disks of a virtual machine",
		"Repeating the request returns the same restore point."),
		fencedChange(s.fences, func(ctx context.Context, in *restorePointInput) (*output[metalv1.RestorePoint], error) {
			return respond(s.Restores.CreatePoint(ctx, in.ID, in.RestorePoint))
		}))
	rest.Register(s.api, route(tagRestores, http.MethodDelete, restorePointPath, "delete-restore-point", http.StatusNoContent, "Delete a restore point",
		"Its space is freed in the background."),
		fencedChange(s.fences, func(ctx context.Context, in *restorePointInput) (*struct{}, error) {
			return nil, s.Restores.DeletePoint(ctx, in.ID, in.RestorePoint)
		}))

	create := route(tagRestores, http.MethodPut, restorePath, "create-restore", 0, "Prepare to replace the disks of a virtual machine",
		"Repeating the request returns the restore's current state.")
	create.MaxBody = maxRestoreBytes
	rest.Register(s.api, create, fencedChange(s.fences, func(ctx context.Context, in *restoreInput) (*output[metalv1.Restore], error) {
		return respond(s.Restores.Create(ctx, in.ID, in.Restore, in.Body))
	}))
	upload := route(tagRestores, http.MethodPut, restorePath+"/disks/{disk}", "upload-disk", http.StatusNoContent, "Upload a disk as a stream of extents",
		"After an error, upload the disk again from its start.")
	upload.Consumes = binaryType
	upload.MaxBody = math.MaxInt64 // the size of the disk limits the stream
	s.api.Handle(upload, http.HandlerFunc(s.uploadDisk))
	doc := s.api.OpenAPI().Paths[upload.Path].Put
	describePath(doc, "The VM's ID.", "The restore's ID.", "_boot, or the ID of a volume.")
	doc.Responses["204"] = &huma.Response{Description: "The disk is durable."}
	rest.Register(s.api, route(tagRestores, http.MethodPost, restorePath+"/commit", "commit-restore", 0, "Replace the disks",
		"The guest is powered off without a shutdown, and started again if it should run. This cannot be undone."),
		fencedChange(s.fences, func(ctx context.Context, in *RestorePath) (*output[metalv1.Restore], error) {
			return respond(s.Restores.Commit(ctx, in.ID, in.Restore))
		}))
	rest.Register(s.api, route(tagRestores, http.MethodDelete, restorePath, "delete-restore", http.StatusNoContent, "Cancel a restore",
		"Returns 409 once the restore has been committed."),
		fencedChange(s.fences, func(ctx context.Context, in *RestorePath) (*struct{}, error) {
			return nil, s.Restores.Delete(ctx, in.ID, in.Restore)
		}))
}

func (s *Server) uploadDisk(w http.ResponseWriter, r *http.Request) {
	w, body := rest.Bulk(w, r, uploadStallTimeout)
	if err := s.Restores.Upload(r.Context(), r.PathValue("id"), r.PathValue("restore"), r.PathValue("disk"), body); err != nil {
		s.api.Fail(w, r, err)
		return
	}
	w.WriteHeader(http.StatusNoContent)
}
