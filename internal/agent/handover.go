package agent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

// adoptAll takes over the runs of the previous boot and returns their tokens.
func (d *driver) adoptAll(ctx context.Context) (adopted []string) {
	var wg sync.WaitGroup
	var mu sync.Mutex
	for _, e := range d.core.Adoptable() {
		adopt := func() {
			err := d.adopt(ctx, e)
			switch {
			case err == nil:
				mu.Lock()
				defer mu.Unlock()
				adopted = append(adopted, e.Token)
			case ctx.Err() == nil:
				level := slog.LevelWarn
				if errors.Is(err, supervise.ErrGone) {
					level = slog.LevelInfo // normal after a reboot
				}
				d.logger.Log(ctx, level, "cannot adopt stream; killing what is left of it", "stream", e.Stream, "error", err)
				d.logf(e, "cannot adopt the previous run: %s", d.redactor.Redact(err.Error()))
			}
		}
		if e.Stream == hubv1.NodeConfig {
			adopt() // must finish first, because the other streams read the node configuration
		} else {
			wg.Go(adopt)
		}
	}
	wg.Wait()
	return adopted
}

// adopt takes over one run, and reports its current state to the core before it returns.
func (d *driver) adopt(ctx context.Context, e Effect) error {
	eng, cause := d.engine(e)
	if cause != nil {
		return errors.New(cause.Message)
	}
	spec, run := d.newRun(ctx, e)
	timeoutCtx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	var err error
	if run.Run, err = eng.Adopt(timeoutCtx, spec); err != nil {
		return err
	}
	d.logf(e, "adopted by a new agent")
	d.add(e, run)
	d.core.Adopted(ctx, e.Stream, e.Token)
	if leased, ok := run.Run.(engine.LeasedRun); ok {
		d.core.InheritLease(e.Stream, leased.Lease())
	}
	d.relay(ctx, e, run, func() { run.known = true })
	if isClosed(run.Done()) {
		d.exited(ctx, e, run)
		d.wg.Go(func() { d.release(ctx, e, run) })
		return nil
	}
	ready := run.Ready()
	if isClosed(ready) {
		ready = nil
		d.core.Ready(ctx, e.Stream, e.Token)
	}
	d.wg.Go(func() { d.watch(ctx, e, run, ready) })
	return nil
}

// clean kills the processes from earlier boots that were not adopted. It retries until it succeeds,
// so that no stream runs twice.
func (d *driver) clean(ctx context.Context, adopted []string, retry time.Duration) {
	for ctx.Err() == nil {
		err := d.cleanOnce(ctx, adopted)
		if err == nil || ctx.Err() != nil {
			return
		}
		d.logger.ErrorContext(ctx, "failed to kill processes from an earlier boot; streams will not start until they exit", "error", err)
		wait(ctx, retry)
	}
}

func (d *driver) cleanOnce(ctx context.Context, adopted []string) error {
	// The directory also has runs that the database lacks, for example because the database was
	// replaced.
	tokens, err := supervise.Tokens(d.node.config.runs())
	if err != nil {
		return err
	}
	tokens = append(tokens, d.core.Leftovers()...)
	tokens = slices.DeleteFunc(tokens, func(t string) bool { return slices.Contains(adopted, t) })
	ctx, cancel := context.WithTimeout(ctx, cleanTimeout)
	defer cancel()
	for name, eng := range d.engines {
		if err := eng.Clean(ctx, tokens); err != nil {
			return fmt.Errorf("clean up after engine %s: %w", name, err)
		}
	}
	return d.core.Cleaned(ctx)
}

// release discards a run once its exit is on disk. Until then, the next agent must be able to learn
// the result, or it would run a completed job again.
func (d *driver) release(ctx context.Context, e Effect, run *liveRun) {
	for !d.core.ExitSaved(e.Stream, e.Token) {
		wait(ctx, d.core.timing.StoreRetry)
		if ctx.Err() != nil {
			run.Detach()
			return
		}
	}
	run.Release()
}

// leave detaches from a run because the agent is exiting. With StopStreamsOnExit, it drains the run
// first. It returns false, without detaching, if the run is done.
func (d *driver) leave(ctx context.Context, e Effect, run *liveRun) (detached bool) {
	if c := d.node.config; c.StopStreamsOnExit && e.Stream != hubv1.NodeConfig {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.Network.Drain)
		defer cancel()
		d.logf(e, "stopping, because the agent is exiting")
		if err := run.Stop(ctx); err != nil {
			d.logger.WarnContext(ctx, "stream did not stop cleanly", "stream", e.Stream, "error", err)
		}
	}
	if isClosed(run.Done()) {
		return false
	}
	run.Detach()
	return true
}

// StopStreams drains the streams that an agent has left running, and returns their number. It fails
// if the agent is running. The next agent starts the streams again.
func StopStreams(ctx context.Context, c Config) (stopped int, err error) {
	if err := c.prepare(); err != nil {
		return 0, err
	}
	if err := dataFormat.Check(c.Data); err != nil {
		return 0, err
	}
	if _, err := os.Stat(c.runs()); errors.Is(err, fs.ErrNotExist) {
		if _, err := os.Stat(c.database()); err != nil {
			return 0, fmt.Errorf("%s is not the data directory of an agent: %w", c.Data, err)
		}
	}
	if s, err := queryStatus(ctx, c.Data); err == nil {
		return 0, fmt.Errorf("the agent is running (pid %d) and would start the streams again: stop it first", s.PID)
	}
	s, err := c.supervisor()
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, c.Network.Drain)
	defer cancel()
	return s.StopAll(ctx)
}
