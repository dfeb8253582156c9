package api

import (
	"context"
	"net/http"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	volumesPath = "/v1/volumes"
	volumePath  = volumesPath + "/{id}"
	tagVolumes  = "Volumes"
)

// VolumePath holds the path parameter of a volume route.
type VolumePath struct {
	ID string `path:"id" doc:"Volume ID: 1 to 64 characters of a-z, 0-9 and '-'."`
}

// FencedVolume holds the parameters of a volume route that takes a fence.
type FencedVolume struct {
	VolumePath
	FenceParam
}

func (p FencedVolume) fence() (subject, value string) { return "volumes/" + p.ID, p.Fence }

// ExportPath holds the parameters of a route that the destination of a move calls.
type ExportPath struct {
	VolumePath
	Move string `query:"move" required:"true" doc:"The ID of the move."`
}

func (p ExportPath) export(ctx context.Context) metalv1.VolumeExport {
	return metalv1.VolumeExport{Move: p.Move, Destination: caller(ctx)}
}

type (
	volumeInput[B any] struct {
		FencedVolume
		Body B
	}
	volumeMove struct {
		FencedVolume
		Move string `query:"move" doc:"The ID of the move that this copy of the volume is part of, if any."`
	}
	exportStream struct {
		ExportPath
		Body metalv1.StreamRequest
	}
	volumeOutput = output[metalv1.Volume]
)

func (s *Server) registerVolumes() {
	rest.Register(s.api, route(tagVolumes, http.MethodGet, volumesPath, "list-volumes", 0, "List volumes, sorted by ID", ""),
		func(ctx context.Context, _ *struct{}) (*output[metalv1.VolumeList], error) {
			volumes, err := s.Volumes.List(ctx)
			return respond(&metalv1.VolumeList{Volumes: volumes}, err)
		})
	rest.Register(s.api, route(tagVolumes, http.MethodGet, volumePath, "get-volume", 0, "Get a volume", ""),
		fencedRead(s.fences, func(ctx context.Context, in *FencedVolume) (*volumeOutput, error) {
			return respond(s.Volumes.Get(ctx, in.ID))
		}))
	rest.Register(s.api, route(tagVolumes, http.MethodPut, volumePath, "create-volume", 0, "Create a volume, or start to copy one from another host",
		"Repeating the request returns the current volume. A different size or move for the same ID returns 409."),
		fencedChange(s.fences, func(ctx context.Context, in *volumeInput[metalv1.VolumeSpec]) (*volumeOutput, error) {
			return respond(s.Volumes.Create(ctx, in.ID, in.Body))
		}))
	rest.Register(s.api, route(tagVolumes, http.MethodPatch, volumePath, "update-volume", 0, "Grow a volume or replace its manifest",
		"An increase that does not fit on the host is rejected with insufficient_capacity."),
		fencedChange(s.fences, func(ctx context.Context, in *volumeInput[metalv1.VolumeUpdate]) (*volumeOutput, error) {
			return respond(s.Volumes.Update(ctx, in.ID, in.Body))
		}))
	rest.Register(s.api, route(tagVolumes, http.MethodDelete, volumePath, "delete-volume", http.StatusNoContent, "Delete a volume and its data",
		"Returns 409 if a virtual machine holds the volume, or if move is not the volume's."),
		fencedChange(s.fences, func(ctx context.Context, in *volumeMove) (*struct{}, error) {
			return nil, s.Volumes.Delete(ctx, in.ID, in.Move)
		}))
	rest.Register(s.api, route(tagVolumes, http.MethodPost, volumePath+"/export", "export-volume", 0, "Let another host copy a detached volume",
		"The volume cannot be attached or changed until it is activated."),
		fencedChange(s.fences, func(ctx context.Context, in *volumeInput[metalv1.VolumeExport]) (*volumeOutput, error) {
			return respond(s.Volumes.Export(ctx, in.ID, in.Body))
		}))
	rest.Register(s.api, route(tagVolumes, http.MethodPost, volumePath+"/activate", "activate-volume", 0, "Make an exported or received volume ready",
		"Activate only one of the two copies of a move, and delete the other."),
		fencedChange(s.fences, func(ctx context.Context, in *volumeMove) (*volumeOutput, error) {
			return respond(s.Volumes.Activate(ctx, in.ID, in.Move))
		}))
}

// registerExports registers the routes that the destination of a move calls on its source.
func (s *Server) registerExports() {
	rest.Register(s.api, route(tagVolumes, http.MethodGet, volumePath+"/files", "describe-export", 0, "Describe an exported volume", ""),
		func(ctx context.Context, in *ExportPath) (*output[metalv1.SourceSnapshot], error) {
			return respond(s.Volumes.DescribeExport(ctx, in.ID, in.export(ctx)))
		})
	rest.Register(s.api, route(tagVolumes, http.MethodPost, volumePath+"/stream", "stream-export", 0, "Offer an exported volume on the stream port", ""),
		func(ctx context.Context, in *exportStream) (*output[metalv1.Stream], error) {
			return respond(s.Volumes.StreamExport(ctx, in.ID, in.export(ctx), in.Body))
		})
}
