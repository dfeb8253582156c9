package apply

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"freehold.dev/freehold/internal/cloud/tofu"
)

const (
	binaryCheckTimeout = 30 * time.Second
	// binaryRecheck is how long the failure of an unchanged binary is cached.
	binaryRecheck = 5 * time.Second
)

// binaryCheck tests that a binary runs. It caches the result until the file changes or invalidate
// is called.
type binaryCheck struct {
	path string
	run  func(context.Context) error

	mu      sync.Mutex
	file    os.FileInfo // nil if the next call must run the binary
	checked time.Time
	err     error
}

// newBinaryCheck returns a check whose initial cached result is that the file now at path works.
func newBinaryCheck(path string, run func(context.Context) error) *binaryCheck {
	file, _ := os.Stat(path)
	return &binaryCheck{path: path, run: run, file: file}
}

func (b *binaryCheck) check(ctx context.Context) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	file, _ := os.Stat(b.path) // If this fails, running the binary returns a clearer error.
	retryDue := b.err != nil && time.Since(b.checked) >= binaryRecheck
	if fileChanged(b.file, file) || retryDue {
		ctx, cancel := context.WithTimeout(ctx, binaryCheckTimeout)
		defer cancel()
		b.err = b.run(ctx)
		b.file = file
		b.checked = time.Now()
	}
	return b.err
}

// fileChanged reports whether a file was replaced or modified. A nil FileInfo counts as a change.
func fileChanged(before, after os.FileInfo) bool {
	if before == nil || after == nil || !os.SameFile(before, after) {
		return true
	}
	return !before.ModTime().Equal(after.ModTime()) || before.Size() != after.Size() || before.Mode() != after.Mode()
}

// invalidate makes the next check run the binary.
func (b *binaryCheck) invalidate() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.file = nil
}

// checkBinaries returns an error if the supervisor or OpenTofu does not run.
func (s *Service) checkBinaries() error {
	return errors.Join(s.supervisorCheck.check(s.ctx), s.tofuCheck.check(s.ctx))
}

// start starts a run in dir. It checks the binaries first, because a run would mistake any binary
// that exits with status 0 for OpenTofu.
func (s *Service) start(ctx context.Context, dir tofu.Dir, req tofu.Request) error {
	if s.CheckSpace != nil {
		if err := s.CheckSpace(); err != nil {
			return err
		}
	}
	if err := s.checkBinaries(); err != nil {
		return err
	}
	if err := s.repairTemplate(ctx); err != nil {
		return err
	}
	return dir.Start(ctx, s.Supervisor, req)
}

// notStarted returns the outcome of a run for which start returned err.
func (s *Service) notStarted(err error) *tofu.Outcome {
	return &tofu.Outcome{
		Result: tofu.Failed, Finished: s.Now(),
		Error: &tofu.Failure{Summary: "The run could not be started", Detail: err.Error(), NotStarted: true},
	}
}

// startFailure is the reason why a tenant's last run could not start.
type startFailure struct {
	err error
	// expires is when Health stops reporting the failure. A run that is still needed is retried sooner.
	expires time.Time
}

// observe updates the service's health with the outcome of a run.
func (s *Service) observe(uid, tenant string, o *tofu.Outcome) {
	if o.Result == tofu.Failed {
		s.tofuCheck.invalidate()
	}
	var cause error
	if o.Error != nil && o.Error.NotStarted {
		s.Logger.Error("run could not start", "tenant", tenant, "error", o.Error.String())
		// Do not record a failure that a broken binary explains. Health checks the binaries itself,
		// and so notices a repair before the run is retried.
		s.supervisorCheck.invalidate()
		if s.checkBinaries() == nil {
			cause = fmt.Errorf("tenant %q: %s", tenant, o.Error)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.startFailures, uid)
	if cause != nil {
		s.startFailures[uid] = startFailure{cause, s.Now().Add(2 * s.BackoffMax)}
	}
}

// Health summarizes the current load. It returns an error if runs cannot start. A run that fails
// after it has started is the tenant's problem, not the server's.
func (s *Service) Health() (string, error) {
	if err := errors.Join(s.setUpError(), s.checkBinaries()); err != nil {
		return "", err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	// Report the most recent failure that has not expired.
	latest := startFailure{expires: s.Now()}
	for _, f := range s.startFailures {
		if f.expires.After(latest.expires) {
			latest = f
		}
	}
	if latest.err != nil {
		return "", latest.err
	}
	return fmt.Sprintf("%d running, %d queued", len(s.active), len(s.waiting)), nil
}
