// Package tail reads the lines of a log file at least once, across rotations and restarts.
//
// A [Reader] keeps a cursor for the file and for each of its rotated predecessors. Every poll matches
// the cursors with the files that exist, by inode and content. A rotation is therefore handled in the
// same way whether or not the reader was running when it happened.
package tail

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"sync"
	"time"
)

const (
	// savePeriod bounds the lines that are repeated after a crash.
	savePeriod = time.Second
	// partialAfter is how long a rotated file must be idle before its unterminated last line is read.
	partialAfter = 5 * time.Second
	// closeAfter is how long a deleted or moved file must be idle before it is closed.
	closeAfter = 30 * time.Second
)

// ErrLost reports that a file disappeared before all its lines were known to be delivered.
var ErrLost = errors.New("lines may be lost")

// Logger receives the problems that do not stop a [Reader].
type Logger interface {
	Warnf(format string, args ...any)
	Errorf(format string, args ...any)
}

// Config configures a [Reader].
type Config struct {
	// Path names the file, which need not exist yet. It also identifies the position.
	Path string
	// StateDir holds the positions. It is created if needed.
	StateDir string
	// FromEnd skips the existing lines if Path has no position yet.
	FromEnd bool
	// PollInterval must be positive.
	PollInterval time.Duration
	Logger       Logger
	// OnLoss is told of an [ErrLost] at once, unless a file was truncated that had just been read to its end.
	OnLoss func(error)
}

// Line is a non-empty line without its terminator.
type Line struct {
	Text []byte
	// End is the offset after the line in its file.
	End int64
	// Ack marks the line as delivered. Otherwise, the next Reader of the path returns it again.
	Ack func()
}

// Reader follows one path. It is safe for concurrent use.
type Reader struct {
	config  Config
	store   *store
	scanned chan struct{}
	closed  chan struct{}
	poller  sync.WaitGroup

	mu sync.Mutex
	// cursors are in reading order, oldest file first.
	cursors  []*cursor
	archives catalog
	// missing means that the latest scan found no file at the path.
	missing bool
	scanErr error
	// lost is the latest loss, until Next has returned it.
	lost error
}

// Open resumes at the stored position, or durably stores the initial one. It fails while another Reader
// uses that position.
func Open(c Config) (*Reader, error) {
	s, err := openStore(c.StateDir, c.Path)
	if err != nil {
		return nil, err
	}
	r := &Reader{config: c, store: s, scanned: make(chan struct{}, 1), closed: make(chan struct{})}
	r.archives.records = map[string]*archiveRecord{}
	if err := r.resume(); err != nil {
		r.release()
		return nil, err
	}
	r.poller.Go(r.poll)
	return r, nil
}

func (r *Reader) resume() error {
	stored, err := r.store.load()
	if errors.Is(err, os.ErrNotExist) {
		return r.initialize()
	}
	if err != nil {
		return err
	}
	maps.Copy(r.archives.records, stored.Archives)
	for _, p := range stored.Positions {
		r.cursors = append(r.cursors, resumeCursor(p))
	}
	return r.scan()
}

// initialize skips the files that are already rotated, and applies FromEnd.
func (r *Reader) initialize() error {
	r.archives.skipNew = true
	defer func() { r.archives.skipNew = false }()
	if err := r.scan(); err != nil {
		return err
	}
	for _, c := range r.cursors {
		if !c.Current {
			c.Offset = c.Seen.Size
		} else if r.config.FromEnd {
			if err := c.skipCompleteLines(); err != nil {
				return err
			}
		}
	}
	return r.save()
}

// poll runs independently of Next, so that files are opened before a rotation deletes them even while
// the consumer is blocked.
func (r *Reader) poll() {
	scan := time.NewTicker(r.config.PollInterval)
	defer scan.Stop()
	save := time.NewTicker(savePeriod)
	defer save.Stop()
	for {
		select {
		case <-scan.C:
			r.mu.Lock()
			r.scanErr = r.scan()
			r.mu.Unlock()
			scan.Reset(r.config.PollInterval) // slow scans must leave time for reading
			select {
			case r.scanned <- struct{}{}:
			default:
			}
		case <-save.C:
			if err := r.save(); err != nil {
				r.config.Logger.Errorf("%v; a restart will repeat lines", err)
			}
		case <-r.closed:
			return
		}
	}
}

// save must not run concurrently with a scan, which changes the catalog.
func (r *Reader) save() error {
	r.mu.Lock()
	positions := make([]position, len(r.cursors))
	for i, c := range r.cursors {
		positions[i] = c.snapshot()
	}
	r.mu.Unlock()
	return r.store.save(state{Positions: positions, Archives: r.archives.records})
}

// Next waits for a line. The Reader remains usable after an error, including [ErrLost].
func (r *Reader) Next(ctx context.Context) (*Line, error) {
	for {
		line, err := r.next()
		if line != nil || err != nil {
			return line, err
		}
		select {
		case <-r.scanned:
		case <-r.closed:
			return nil, os.ErrClosed
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// next returns nil if no line is available.
func (r *Reader) next() (*Line, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.lost; err != nil {
		r.lost = nil
		return nil, err
	}
	for _, c := range r.cursors {
		text, at, err := c.next()
		if err != nil {
			return nil, err
		}
		if len(text) > 0 {
			return &Line{Text: text, End: at.end, Ack: func() { r.ack(c, at) }}, nil
		}
	}
	return nil, r.scanErr
}

func (r *Reader) ack(c *cursor, at span) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(c.Pending, at.start)
}

// reportLoss also logs the loss, because a blocked consumer may never call Next again.
func (r *Reader) reportLoss(likely bool, cause string) {
	r.lost = fmt.Errorf("%w: %s", ErrLost, cause)
	r.config.Logger.Warnf("%v", r.lost)
	if likely {
		r.config.OnLoss(r.lost)
	}
}

func (r *Reader) reportVanished(c *cursor, unread int64) {
	unwatched := c.info == nil
	r.reportLoss(unread > 0 || unwatched, fmt.Sprintf("%s was deleted, truncated or moved to another directory; "+
		"%d unread bytes and anything that was written after byte %d cannot be delivered", c.Path, unread, c.Seen.Size))
}

// Close stores the position. It must be called only once.
func (r *Reader) Close() error {
	close(r.closed)
	r.poller.Wait()
	defer r.release()
	return r.save()
}

func (r *Reader) release() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range r.cursors {
		c.detach()
	}
	r.cursors = nil
	r.store.close()
}
