package metal

import (
	"context"
	"net/http"
	"net/url"
	"strconv"

	metalv1 "freehold.dev/freehold/api/metal"
)

func migrationPath(id string) string { return "/v1/migrations/" + url.PathEscape(id) }

// CreateMigration starts moving a VM to this host, or restarts a migration that has failed. Poll
// GetMigration until it is ready, then call FinishMigration.
func (c *Client) CreateMigration(ctx context.Context, id string, spec metalv1.MigrationSpec) (*metalv1.Migration, error) {
	return call[metalv1.Migration](ctx, c, http.MethodPut, migrationPath(id), spec)
}

// GetMigration returns a migration to this host.
func (c *Client) GetMigration(ctx context.Context, id string) (*metalv1.Migration, error) {
	return call[metalv1.Migration](ctx, c, http.MethodGet, migrationPath(id), nil)
}

// FinishMigration destroys the source's copy of a VM whose migration is ready. With force, this host
// does not wait for the migration's other host, which must be off or have received the same request.
func (c *Client) FinishMigration(ctx context.Context, id string, force bool) (*metalv1.Migration, error) {
	return call[metalv1.Migration](ctx, c, http.MethodPost, migrationPath(id)+"/finish?force="+strconv.FormatBool(force), nil)
}

// AbortMigration returns the VM to its source and discards what the guest wrote on the destination.
// See FinishMigration for force.
func (c *Client) AbortMigration(ctx context.Context, id string, force bool) (*metalv1.Migration, error) {
	return call[metalv1.Migration](ctx, c, http.MethodPost, migrationPath(id)+"/abort?force="+strconv.FormatBool(force), nil)
}

// CancelMigration is like AbortMigration, but returns a conflict once the guest may have run on this
// host, so it never loses a write.
func (c *Client) CancelMigration(ctx context.Context, id string) (*metalv1.Migration, error) {
	return call[metalv1.Migration](ctx, c, http.MethodPost, migrationPath(id)+"/abort?keep_writes=true", nil)
}

// WithdrawMigration makes a source end a migration without its destination. It returns a conflict once
// the source has stopped the guest, so it is safe even if the destination is running.
func (c *Client) WithdrawMigration(ctx context.Context, id string) (*metalv1.Migration, error) {
	return call[metalv1.Migration](ctx, c, http.MethodPost, migrationPath(id)+"/abort?force=true&keep_writes=true", nil)
}

// Source calls the coordination API of a migration's source host, as its destination does. All of
// its methods are idempotent.
type Source struct {
	client      *Client
	path, query string
}

// NewSource returns a client for one attempt of a migration. The TLS configuration of httpClient
// must present the destination's host certificate.
func NewSource(server string, httpClient *http.Client, id, vmID string, attempt int) *Source {
	query := url.Values{"virtual_machine_id": {vmID}, "attempt": {strconv.Itoa(attempt)}}
	return &Source{client: New(server, httpClient), path: migrationPath(id), query: "?" + query.Encode()}
}

// Lock locks the VM against changes and returns it.
func (s *Source) Lock(ctx context.Context, lock metalv1.SourceLock) (*metalv1.SourceVM, error) {
	return call[metalv1.SourceVM](ctx, s.client, http.MethodPut, s.path+"/source"+s.query, lock)
}

// Snapshot returns the next snapshot. received is the sequence number of the last snapshot that the
// destination has stored, or 0.
func (s *Source) Snapshot(ctx context.Context, received int) (*metalv1.SourceSnapshot, error) {
	return call[metalv1.SourceSnapshot](ctx, s.client, http.MethodPost, s.path+"/snapshot"+s.query, metalv1.SourceAck{ReceivedSequence: received})
}

// Stream returns a ticket for one transfer.
func (s *Source) Stream(ctx context.Context, req metalv1.StreamRequest) (*metalv1.Stream, error) {
	return call[metalv1.Stream](ctx, s.client, http.MethodPost, s.path+"/stream"+s.query, req)
}

// Stop stops the VM, removes its network and returns the final snapshot.
func (s *Source) Stop(ctx context.Context, received int) (*metalv1.SourceSnapshot, error) {
	return call[metalv1.SourceSnapshot](ctx, s.client, http.MethodPost, s.path+"/stop"+s.query, metalv1.SourceAck{ReceivedSequence: received})
}

// Start returns the VM to its desired state.
func (s *Source) Start(ctx context.Context) error { return s.do(ctx, http.MethodPost, "/start") }

// Destroy deletes the stopped VM.
func (s *Source) Destroy(ctx context.Context) error { return s.do(ctx, http.MethodPost, "/destroy") }

// Unlock releases a VM that is not stopped for the migration.
func (s *Source) Unlock(ctx context.Context) error { return s.do(ctx, http.MethodDelete, "") }

func (s *Source) do(ctx context.Context, method, route string) error {
	_, err := s.client.do(ctx, method, s.path+route+s.query, nil, nil)
	return err
}
