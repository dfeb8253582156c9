package api

import (
	"context"
	"net/http"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
)

const migrationPath = "/v1/migrations/{id}"

// MigrationPath holds the path parameter of a migration route.
type MigrationPath struct {
	ID string `path:"id" doc:"Migration ID."`
}

// SourcePath holds the parameters of a source-side migration route.
type SourcePath struct {
	MigrationPath
	VirtualMachineID string `query:"virtual_machine_id" required:"true" minLength:"1" doc:"ID of the VM being migrated."`
}

const tagMigrations = "Migrations"

// registerMigrations registers the destination-side routes.
func (s *Server) registerMigrations() {
	for _, op := range []rest.Operation{
		route(tagMigrations, http.MethodPut, migrationPath, "create-migration", http.StatusNotImplemented, "Create or resume a migration to this host", ""),
		route(tagMigrations, http.MethodGet, migrationPath, "get-migration", http.StatusNotImplemented, "Get a migration to this host", ""),
		route(tagMigrations, http.MethodPost, migrationPath+"/abort", "abort-migration", http.StatusNotImplemented, "Abort a migration to this host", ""),
		route(tagMigrations, http.MethodPost, migrationPath+"/finish", "finish-migration", http.StatusNotImplemented, "Finish a migration to this host", ""),
	} {
		op.Description = "Not implemented in this version. Returns 501 not_implemented."
		rest.Register(s.api, op, func(context.Context, *MigrationPath) (*struct{}, error) { return nil, errNotImplemented() })
	}
}

// registerCoordination registers the source-side routes.
func (s *Server) registerCoordination() {
	for _, op := range []rest.Operation{
		route(tagMigrations, http.MethodPut, migrationPath+"/source", "lock-source", http.StatusNotImplemented, "Lock the source", ""),
		route(tagMigrations, http.MethodPost, migrationPath+"/snapshot", "next-snapshot", http.StatusNotImplemented, "Request the next snapshot", ""),
		route(tagMigrations, http.MethodPost, migrationPath+"/stream", "stream-snapshot", http.StatusNotImplemented, "Start the one-shot snapshot server", ""),
		route(tagMigrations, http.MethodPost, migrationPath+"/stop", "stop-source", http.StatusNotImplemented, "Stop the source and take the final snapshot", ""),
		route(tagMigrations, http.MethodPost, migrationPath+"/start", "start-source", http.StatusNotImplemented, "Restore the source", ""),
		route(tagMigrations, http.MethodPost, migrationPath+"/destroy", "destroy-source", http.StatusNotImplemented, "Destroy the stopped source", ""),
		route(tagMigrations, http.MethodDelete, migrationPath, "unlock-source", http.StatusNotImplemented, "Unlock the source", ""),
	} {
		op.Description = "Not implemented in this version. Returns 501 not_implemented."
		rest.Register(s.api, op, func(context.Context, *SourcePath) (*struct{}, error) { return nil, errNotImplemented() })
	}
}

func errNotImplemented() error {
	return &rest.Problem{Status: http.StatusNotImplemented, Reason: metalv1.CodeNotImplemented, Message: "migration is not implemented in this version of metald"}
}
