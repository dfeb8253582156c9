package api

import (
	"context"
	"net/http"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
)

const snapshotPath = "/v1/snapshots/{id}"

// SnapshotPath holds the path parameter of a snapshot route.
type SnapshotPath struct {
	ID string `path:"id" doc:"Snapshot ID."`
}

type (
	snapshotCreate struct {
		VMPath
		Body *metalv1.SnapshotRequest
	}
	uploadInput struct {
		SnapshotPath
		Body metalv1.SnapshotUpload
	}
	snapshotCreated struct {
		Location string `header:"Location" doc:"Path of the new snapshot."`
		Body     metalv1.Snapshot
	}
	snapshotOutput struct{ Body metalv1.Snapshot }
)

func (s *Server) registerSnapshots() {
	const tag = "Snapshots"
	rest.Register(s.api, route(tag, http.MethodPost, vmPath+"/snapshots", "create-snapshot", http.StatusCreated, "Take a snapshot",
		"Captures the disk at a point in time without stopping the VM."), s.createSnapshot)
	rest.Register(s.api, route(tag, http.MethodGet, snapshotPath, "get-snapshot", 0, "Get a snapshot", ""), s.getSnapshot)
	rest.Register(s.api, route(tag, http.MethodPost, snapshotPath+"/upload", "upload-snapshot", http.StatusAccepted, "Upload a snapshot",
		"Uploads the zstd-compressed artifacts to presigned S3 multipart URLs. Repeating the request resumes the upload."), s.uploadSnapshot)
	rest.Register(s.api, route(tag, http.MethodDelete, snapshotPath, "delete-snapshot", http.StatusNoContent, "Delete a snapshot",
		"Returns 409 while the snapshot is being uploaded."), s.deleteSnapshot)
}

func (s *Server) createSnapshot(ctx context.Context, in *snapshotCreate) (*snapshotCreated, error) {
	snap, err := s.Snapshots.Create(ctx, in.ID, in.Body != nil && in.Body.Memory)
	if err != nil {
		return nil, err
	}
	return &snapshotCreated{Location: "/v1/snapshots/" + snap.ID, Body: snap}, nil
}

func (s *Server) getSnapshot(ctx context.Context, in *SnapshotPath) (*snapshotOutput, error) {
	snap, err := s.Snapshots.Get(ctx, in.ID)
	return &snapshotOutput{snap}, err
}

func (s *Server) uploadSnapshot(ctx context.Context, in *uploadInput) (*snapshotOutput, error) {
	snap, err := s.Snapshots.Upload(ctx, in.ID, in.Body)
	return &snapshotOutput{snap}, err
}

func (s *Server) deleteSnapshot(ctx context.Context, in *SnapshotPath) (*struct{}, error) {
	return nil, s.Snapshots.Delete(ctx, in.ID)
}
