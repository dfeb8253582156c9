// Package apply runs OpenTofu for tenants. It stores each tenant's state, encryption key and apply
// history, resumes monitoring runs after a restart, and reads secrets and machines back from the
// state. The tenant controller decides what to apply.
//
// A run is settled once its process has exited and its outcome and final state are in the store.
//
// State and keys are stored by tenant UID, so a tenant that reuses a name inherits neither.
package apply

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"runtime"
	"time"

	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

var (
	// ErrRunning means that the tenant has a run that is active or not yet settled.
	ErrRunning = errors.New("an apply is already running for this tenant")
	// ErrSaturated means that [Config.MaxParallel] runs are active. The tenant is queued, and woken
	// when there is capacity.
	ErrSaturated = errors.New("too many concurrent applies")
	// ErrHeld means that a user canceled the apply of this configuration.
	ErrHeld = errors.New("the apply of this configuration was canceled")
	// ErrNoSecrets means that no apply has generated the tenant's secrets yet. It wraps
	// store.ErrNotFound.
	ErrNoSecrets = fmt.Errorf("the tenant has no secrets until its first apply: %w", store.ErrNotFound)
	// ErrDatabaseLost means that working directories exist but the database has no record of any.
	ErrDatabaseLost = errors.New("the database does not match the data directory")
	// ErrStateConflict means that a state is not newer than the stored one, or has a different
	// lineage.
	ErrStateConflict = errors.New("state conflicts with the stored state")

	errClosed = errors.New("the apply service is shutting down")
)

// Config configures a [Service]. Store, Dir, Root, Tofu and Supervisor are required.
type Config struct {
	Store store.Store
	// Dir holds the tenants' working directories. The service owns it and creates it with mode
	// 0700.
	Dir string
	// CheckSpace, if set, returns an error if Dir has too little free space to start a run.
	CheckSpace func() error
	// Root encrypts the tenants' state passphrases.
	Root *secrets.Root
	Tofu tofu.Binary
	// Mirror is a filesystem mirror of external providers. If empty, they come from the registry.
	Mirror string
	// Machines extracts provisioned machines from the state. It may be nil.
	Machines Machines
	// ProviderAPI, if set, serves the API requests of built-in providers; see [tofu.ServerUser]. Each
	// request comes from an active run of the given tenant. A GET may also come from a plan.
	ProviderAPI func(w http.ResponseWriter, r *http.Request, tenant, uid string)
	// Supervisor is the command that calls [tofu.RunMain].
	Supervisor []string
	Logger     *slog.Logger
	// Listen opens the loopback listener of the state backend. It defaults to [net.Listen].
	Listen func(network, address string) (net.Listener, error)
	// Wake is called with a tenant's name when the tenant needs to be reconciled, for example after
	// a run.
	Wake func(tenant string)
	// Deadline limits the duration of a run (default 30m). Grace is the extra time that a run gets
	// after its deadline to save its state (default 1m).
	Deadline, Grace time.Duration
	// MaxParallel limits concurrent runs. Runs mostly wait for machines, so the default is twice
	// the number of CPUs, and at least 8.
	MaxParallel int
	// BackoffMin and BackoffMax bound the retry delay after a failed run (defaults 10s and 5m).
	BackoffMin, BackoffMax time.Duration
	// Replica identifies this server, together with its Dir, among the servers that share Store. If
	// Replica is set, call [Service.Lead] before starting runs.
	Replica string
	// Lease is how long the other replicas wait for a run whose owner is unresponsive (default 30s).
	Lease time.Duration
	// KeepStates and KeepRuns are the numbers of state versions and of logs retained per tenant
	// (defaults 50 and 10).
	KeepStates, KeepRuns int
	Now                  func() time.Time
}

// Machines decodes a machine from a resource in the state. ok is false for other resource types.
type Machines interface {
	Machine(tfType string, attributes json.RawMessage) (m provider.Machine, ok bool, err error)
}

func (c *Config) setDefaults() error {
	if c.Store == nil || c.Dir == "" || c.Root == nil || c.Tofu.Path == "" || len(c.Supervisor) == 0 {
		return errors.New("apply: Store, Dir, Root, Tofu and Supervisor are required")
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Listen == nil {
		c.Listen = net.Listen
	}
	if c.Wake == nil {
		c.Wake = func(string) {}
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	c.Deadline = positiveOr(c.Deadline, 30*time.Minute)
	c.Grace = positiveOr(c.Grace, time.Minute)
	c.Lease = positiveOr(c.Lease, 30*time.Second)
	c.BackoffMin = positiveOr(c.BackoffMin, 10*time.Second)
	c.BackoffMax = positiveOr(c.BackoffMax, 5*time.Minute)
	c.MaxParallel = positiveOr(c.MaxParallel, max(8, 2*runtime.NumCPU()))
	c.KeepStates = positiveOr(c.KeepStates, 50)
	c.KeepRuns = positiveOr(c.KeepRuns, 10)
	return nil
}

func positiveOr[T int | time.Duration](v, fallback T) T {
	if v <= 0 {
		return fallback
	}
	return v
}
