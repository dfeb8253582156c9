package agent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/streamstate"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
)

const (
	stateDirName = "state"
	// trashName holds state directories while they are deleted. It is not a valid stream ID.
	trashName = ".removed"
	// idleIntervals is how many intervals pass between two inspections of a directory that no pipeline uses.
	idleIntervals = 12
)

// stateDirs manages the state directories of the streams, and tells the core which messages they hold.
type stateDirs struct {
	// root is absolute.
	root   string
	core   *Core
	logger *slog.Logger
	// interval is the time between two inspections of a running pipeline's directory.
	interval time.Duration
	wakeCh   chan struct{}

	mu   sync.Mutex
	dirs map[string]*stateDir
}

// stateDir is the state directory of one stream. No run of the stream starts while it is locked.
type stateDir struct {
	sync.Mutex
	stream string
	// use and inspectedAt describe the last inspection.
	use         stateUse
	inspectedAt time.Time
}

func newStateDirs(c *Config, core *Core) (*stateDirs, error) {
	data, err := fspath.Abs(c.Data)
	if err != nil {
		return nil, fmt.Errorf("--data: %w", err)
	}
	s := &stateDirs{
		root: filepath.Join(data, stateDirName), core: core, logger: c.Logger, interval: c.Network.Heartbeat / 3,
		wakeCh: make(chan struct{}, 1), dirs: map[string]*stateDir{},
	}
	streams, err := streamsWithState(s.root)
	for _, stream := range streams {
		s.dirs[stream] = &stateDir{stream: stream}
	}
	return s, err
}

func streamsWithState(root string) ([]string, error) {
	entries, err := os.ReadDir(root)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list state directories: %w", err)
	}
	var streams []string
	for _, e := range entries {
		if !e.Type().IsRegular() && hubv1.ValidateID(e.Name()) == nil {
			streams = append(streams, e.Name())
		}
	}
	return streams, nil
}

// path returns the state directory of a stream, whose ID must match validStream.
func (s *stateDirs) path(stream string) string { return filepath.Join(s.root, stream) }

// lock returns the stream's directory, locked.
func (s *stateDirs) lock(stream string) *stateDir {
	s.mu.Lock()
	d := s.dirs[stream]
	if d == nil {
		d = &stateDir{stream: stream}
		s.dirs[stream] = d
	}
	s.mu.Unlock()
	d.Lock()
	return d
}

// create durably creates the stream's state directory, unless it exists.
func (s *stateDirs) create(stream string) error {
	if stream == hubv1.NodeConfig {
		return nil
	}
	d := s.lock(stream)
	defer d.Unlock()
	d.inspectedAt = time.Time{}
	if err := os.MkdirAll(s.path(stream), 0o700); err != nil {
		return fmt.Errorf("create the state directory: %w", err)
	}
	for _, parent := range []string{s.root, filepath.Dir(s.root)} {
		if err := atomicfile.SyncDir(parent); err != nil {
			return fmt.Errorf("create the state directory: %w", err)
		}
	}
	return nil
}

func (s *stateDirs) wake() {
	select {
	case s.wakeCh <- struct{}{}:
	default:
	}
}

// run keeps the core's view of the directories current until ctx is canceled. It calls notify when
// there may be something to report.
func (s *stateDirs) run(ctx context.Context, notify func()) {
	for failing := false; ctx.Err() == nil; {
		s.sweep(ctx)
		notify()
		err := os.RemoveAll(s.path(trashName))
		if err != nil && !failing {
			s.logger.WarnContext(ctx, "failed to delete the state of removed streams", "error", err)
		}
		failing = err != nil
		waitUntil(ctx, time.Now().Add(s.interval), s.wakeCh)
	}
}

// sweep inspects the directories that are due, and discards those of removed streams unless they hold
// messages.
func (s *stateDirs) sweep(ctx context.Context) {
	s.mu.Lock()
	dirs := slices.Collect(maps.Values(s.dirs))
	s.mu.Unlock()
	for _, d := range dirs {
		if err := s.sweepOne(d); err != nil {
			s.logger.WarnContext(ctx, "failed to delete the state of a removed stream", "stream", d.stream, "error", err)
		}
	}
}

func (s *stateDirs) sweepOne(d *stateDir) error {
	if !d.TryLock() {
		return nil // a long purge must not hold up the other streams
	}
	defer d.Unlock()
	use := s.core.stateUse(d.stream)
	maxAge := idleIntervals * s.interval
	if use.pipeline {
		maxAge = s.interval / 2 // an early wake-up must not skip a whole interval
	}
	if use == d.use && time.Since(d.inspectedAt) < maxAge {
		return nil
	}
	d.use, d.inspectedAt = use, time.Now()
	inspect := streamstate.Inspect
	if use.pipeline {
		inspect = streamstate.InspectInternal // the pipeline reports the rest
	}
	found := newStoredMessages(inspect(s.path(d.stream)))
	s.core.setStored(d.stream, found, !use.pipeline)
	if use.removed && found.none() {
		return s.discard(d.stream)
	}
	return nil
}

// discard moves a directory to the trash in one step, so that a later stream of the same name never
// finds a part of it.
func (s *stateDirs) discard(stream string) error {
	if _, err := os.Lstat(s.path(stream)); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err := os.MkdirAll(s.path(trashName), 0o700); err != nil {
		return err
	}
	return os.Rename(s.path(stream), filepath.Join(s.path(trashName), newID()))
}

// refresh inspects a directory now, so that the next report shows its messages.
func (s *stateDirs) refresh(stream string) {
	defer s.wake()
	d := s.lock(stream)
	defer d.Unlock()
	d.use, d.inspectedAt = s.core.stateUse(stream), time.Now()
	found := newStoredMessages(streamstate.Inspect(s.path(stream)))
	s.core.setStored(stream, found, true)
	if found.none() {
		d.inspectedAt = time.Time{} // the directory may now be ready to discard
	}
}

func newStoredMessages(backlog hubv1.Backlog, err error) storedMessages {
	if err != nil {
		return storedMessages{Backlog: backlog, problem: err.Error()}
	}
	return storedMessages{Backlog: backlog}
}

// addStoredMessages adds the content of the state directories to the status of a stopped agent.
func (s *Status) addStoredMessages(data string) error {
	root := filepath.Join(data, stateDirName)
	streams, err := streamsWithState(root)
	for _, id := range streams {
		found := newStoredMessages(streamstate.Inspect(filepath.Join(root, id)))
		if i := slices.IndexFunc(s.Streams, func(st StreamStatus) bool { return st.StreamID == id }); i >= 0 {
			st := &s.Streams[i]
			st.Backlog = found.Backlog
			st.Conditions = append(st.Conditions, found.conditions(st.State, st.Engine)...)
		} else if !found.none() {
			s.Streams = append(s.Streams, StreamStatus{StreamReport: found.orphanReport(id)})
		}
	}
	return err
}
