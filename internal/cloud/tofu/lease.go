package tofu

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Lease is the period during which no other replica of the server starts a run for the same tenant.
// A run interrupts itself when half of its lease is left, and kills tofu before the lease expires.
type Lease struct {
	Duration time.Duration `json:"duration"`
	// Expires is an [Uptime]. [Dir.Renew] replaces it.
	Expires time.Duration `json:"expires"`
}

// Uptime returns the time since boot. All processes share that clock, and it cannot be set.
func Uptime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // fails only for an unknown clock
	return time.Duration(now.Nano())
}

func (d Dir) lease(id string) string { return filepath.Join(d.run(id), "lease.json") }

// Renew sets the [Uptime] at which a run's lease expires. A past time kills the run.
func (d Dir) Renew(id string, expires time.Duration) error {
	return replaceFile(d.lease(id), fmt.Append(nil, int64(expires)))
}

// leaseLeft returns the fraction of the lease that remains.
func (s *supervisor) leaseLeft() float64 {
	expires := s.req.Lease.Expires
	_ = readJSON(s.dir.lease(s.run), &expires) // missing until the first renewal
	return float64(expires-Uptime()) / float64(s.req.Lease.Duration)
}

// The fractions of a lease that remain when a run is interrupted, loses its providers and is killed.
const (
	interruptAt     = 1.0 / 2
	stopProvidersAt = 1.0 / 3
	killAt          = 1.0 / 6
)

// guardLease watches the lease until ctx is done, and ends the run if the lease is not renewed.
func (s *supervisor) guardLease(ctx context.Context, signals chan<- os.Signal) {
	interrupted := false
	for {
		left := s.leaseLeft()
		if left <= interruptAt && !interrupted {
			interrupted = true
			_, _ = fmt.Fprintln(s.log, "Interrupting: "+errLease.Error())
			select {
			case signals <- syscall.SIGINT:
			default:
			}
		}
		if left <= killAt {
			s.kill()
		}
		if left <= stopProvidersAt {
			s.servers.stop()
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(2 * pollInterval):
		}
	}
}

var errLease = errors.New("the server has not renewed the run's lease")

// awaitUpload waits until the server has stored every state. Another replica cannot read this
// host's spool, so a failover would lose what the next stage relies on, such as a new cluster's keys.
func (s *supervisor) awaitUpload() error {
	for s.leaseLeft() > interruptAt {
		s.mu.Lock()
		stopped := s.stopped != ""
		s.mu.Unlock()
		if done, err := s.proxy.uploaded(); done || stopped || err != nil {
			return err // A stopped run need not wait, because it starts no more commands.
		}
		<-time.After(pollInterval / 5)
	}
	s.stop(Interrupted)
	return errLease
}
