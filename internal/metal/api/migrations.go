package api

import (
	"context"
	"errors"
	"net/http"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/migration"
)

const migrationPath = "/v1/migrations/{id}"

// MigrationPath holds the path parameter of a migration route.
type MigrationPath struct {
	ID string `path:"id" doc:"Migration ID: 1 to 64 characters of a-z, 0-9 and '-'."`
}

// SourcePath holds the parameters of a source-side migration route.
type SourcePath struct {
	MigrationPath
	VirtualMachineID string `query:"virtual_machine_id" required:"true" minLength:"1" doc:"ID of the VM being migrated."`
	Attempt          int    `query:"attempt" minimum:"0" doc:"The number of times that the destination has restarted the migration. Requests of earlier attempts are rejected."`
}

func (p SourcePath) ref(ctx context.Context) migration.Ref {
	return migration.Ref{ID: p.ID, VM: p.VirtualMachineID, Destination: caller(ctx), Attempt: p.Attempt}
}

type (
	migrationCreate struct {
		MigrationPath
		Body metalv1.MigrationSpec
	}
	migrationEnd struct {
		MigrationPath
		Force bool `query:"force" doc:"Do not wait for the other host, which must be permanently lost. The source also accepts this request."`
	}
	migrationAbort struct {
		MigrationPath
		Force      bool `query:"force" doc:"Do not wait for the other host, which must be permanently lost. The source also accepts this request."`
		KeepWrites bool `query:"keep_writes" doc:"Return 409 instead of discarding what the guest may have written on the destination."`
	}
	sourceInput[B any] struct {
		SourcePath
		Body B
	}
	output[B any] struct{ Body *B }
)

func respond[B any](body *B, err error) (*output[B], error) { return &output[B]{body}, err }

const tagMigrations = "Migrations"

// registerMigrations registers the destination-side routes.
func (s *Server) registerMigrations() {
	rest.Register(s.api, route(tagMigrations, http.MethodPut, migrationPath, "create-migration", http.StatusAccepted, "Create or resume a migration to this host",
		"Repeating the request restarts a migration that has failed. A different request for the same ID returns 409."),
		func(ctx context.Context, in *migrationCreate) (*output[metalv1.Migration], error) {
			return respond(s.Migrations.Create(ctx, in.ID, in.Body))
		})
	rest.Register(s.api, route(tagMigrations, http.MethodGet, migrationPath, "get-migration", 0, "Get a migration to this host", ""),
		func(ctx context.Context, in *MigrationPath) (*output[metalv1.Migration], error) {
			return respond(s.Migrations.Get(ctx, in.ID))
		})
	rest.Register(s.api, route(tagMigrations, http.MethodPost, migrationPath+"/abort", "abort-migration", http.StatusAccepted, "Abort a migration to this host",
		"Restores the VM on its source. If the guest has run here, its writes are discarded. Returns 409 after a finish request."),
		func(ctx context.Context, in *migrationAbort) (*output[metalv1.Migration], error) {
			if in.KeepWrites {
				return respond(s.cancelMigration(ctx, in.ID, in.Force))
			}
			return respond(s.endMigration(ctx, &migrationEnd{in.MigrationPath, in.Force}, false))
		})
	rest.Register(s.api, route(tagMigrations, http.MethodPost, migrationPath+"/finish", "finish-migration", http.StatusAccepted, "Finish a migration to this host",
		"Destroys the source's copy and unlocks the VM. Returns 409 unless the migration is ready or already finished."),
		func(ctx context.Context, in *migrationEnd) (*output[metalv1.Migration], error) {
			return respond(s.endMigration(ctx, in, true))
		})
}

// cancelMigration aborts a migration unless that could lose writes. A forced request may be meant for
// the source.
func (s *Server) cancelMigration(ctx context.Context, id string, force bool) (*metalv1.Migration, error) {
	if force && s.mayBeSource(ctx, id) {
		if m, err := s.Source.Withdraw(ctx, id); !errors.Is(err, migration.ErrNotFound) {
			return m, err
		}
	}
	return s.Migrations.Cancel(ctx, id, force)
}

// endMigration finishes or aborts a migration. A forced request may be meant for the source.
func (s *Server) endMigration(ctx context.Context, in *migrationEnd, finish bool) (*metalv1.Migration, error) {
	end := s.Migrations.Abort
	if finish {
		end = s.Migrations.Finish
	}
	if in.Force && s.mayBeSource(ctx, in.ID) {
		if m, err := s.Source.Force(ctx, in.ID, finish); !errors.Is(err, migration.ErrNotFound) {
			return m, err
		}
	}
	return end(ctx, in.ID, in.Force)
}

// mayBeSource reports whether this host could be the source of the migration with the given ID. That
// is the case unless an incoming migration with this ID is in progress. An incoming migration that has
// ended does not rule it out, because an outgoing one may have reused the ID.
func (s *Server) mayBeSource(ctx context.Context, id string) bool {
	m, err := s.Migrations.Get(ctx, id)
	if err != nil {
		return errors.Is(err, migration.ErrNotFound)
	}
	return m.Status != metalv1.MigrationRunning && m.Status != metalv1.MigrationReady
}

// registerCoordination registers the source-side routes.
func (s *Server) registerCoordination() {
	op := func(method, path, id string, status int, summary string) rest.Operation {
		return route(tagMigrations, method, migrationPath+path, id, status, summary, "")
	}
	rest.Register(s.api, op(http.MethodPut, "/source", "lock-source", 0, "Lock the source"),
		func(ctx context.Context, in *sourceInput[*metalv1.SourceLock]) (*output[metalv1.SourceVM], error) {
			return respond(s.Source.Lock(ctx, in.ref(ctx), orZero(in.Body)))
		})
	rest.Register(s.api, op(http.MethodPost, "/snapshot", "next-snapshot", 0, "Request the next snapshot"),
		func(ctx context.Context, in *sourceInput[*metalv1.SourceAck]) (*output[metalv1.SourceSnapshot], error) {
			return respond(s.Source.Snapshot(ctx, in.ref(ctx), orZero(in.Body).ReceivedSequence))
		})
	rest.Register(s.api, op(http.MethodPost, "/stream", "stream-snapshot", 0, "Start the one-shot snapshot server"),
		func(ctx context.Context, in *sourceInput[metalv1.StreamRequest]) (*output[metalv1.Stream], error) {
			return respond(s.Source.Stream(ctx, in.ref(ctx), in.Body))
		})
	rest.Register(s.api, op(http.MethodPost, "/stop", "stop-source", 0, "Stop the source and take the final snapshot"),
		func(ctx context.Context, in *sourceInput[*metalv1.SourceAck]) (*output[metalv1.SourceSnapshot], error) {
			return respond(s.Source.Stop(ctx, in.ref(ctx), orZero(in.Body).ReceivedSequence))
		})
	rest.Register(s.api, op(http.MethodPost, "/start", "start-source", http.StatusNoContent, "Restore the source"),
		func(ctx context.Context, in *SourcePath) (*struct{}, error) {
			return nil, s.Source.Start(ctx, in.ref(ctx))
		})
	rest.Register(s.api, op(http.MethodPost, "/destroy", "destroy-source", http.StatusNoContent, "Destroy the stopped source"),
		func(ctx context.Context, in *SourcePath) (*struct{}, error) {
			return nil, s.Source.Destroy(ctx, in.ref(ctx))
		})
	rest.Register(s.api, op(http.MethodDelete, "", "unlock-source", http.StatusNoContent, "Unlock the source"),
		func(ctx context.Context, in *SourcePath) (*struct{}, error) {
			return nil, s.Source.Unlock(ctx, in.ref(ctx))
		})
}

// orZero returns the value of an optional body.
func orZero[B any](body *B) (value B) {
	if body != nil {
		value = *body
	}
	return value
}
