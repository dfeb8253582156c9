package main

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

const journalInterval = 10 * time.Millisecond

// journal appends numbered lines to a file, syncing after each. Tests use it to verify that no
// acknowledged write is lost when a guest or host crashes.
type journal struct {
	mu     sync.Mutex
	cancel chan struct{}
	done   chan struct{}
	last   int64
	err    error
}

// The journal file, and a marker that restarts the journal after a reboot.
func journalPath() string   { return filepath.Join(stateDir, "log") }
func journalMarker() string { return filepath.Join(stateDir, "log.on") }

// start starts the journal if it is not running.
func (j *journal) start(interval time.Duration) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.cancel != nil {
		return
	}
	_ = atomicfile.Write(journalMarker(), nil, 0o644)
	j.cancel, j.done = make(chan struct{}), make(chan struct{})
	go func(cancel, done chan struct{}) {
		defer close(done)
		err := j.write(interval, cancel)
		j.mu.Lock()
		j.err = err
		j.mu.Unlock()
	}(j.cancel, j.done)
}

// stop stops the journal and waits for the current write.
func (j *journal) stop() {
	j.mu.Lock()
	cancel, done := j.cancel, j.done
	j.cancel = nil
	j.mu.Unlock()
	if cancel != nil {
		close(cancel)
		<-done
	}
}

// status reports whether the journal is running, and the number of its last synced line.
func (j *journal) status() (on bool, last int64, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.cancel != nil && j.err == nil, j.last, j.err
}

func (j *journal) write(interval time.Duration, cancel chan struct{}) error {
	f, err := os.OpenFile(journalPath(), os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return err
	}
	defer f.Close()
	content, err := io.ReadAll(f)
	if err != nil {
		return err
	}
	last, end := lastLine(content)
	if err := f.Truncate(int64(end)); err != nil {
		return fmt.Errorf("drop the incomplete last line: %w", err)
	}
	if _, err := f.Seek(int64(end), io.SeekStart); err != nil {
		return err
	}
	boot := bootID()
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		last++
		if _, err := fmt.Fprintf(f, "%d %s %d\n", last, boot, time.Now().UnixNano()); err != nil {
			return fmt.Errorf("append line %d: %w", last, err)
		}
		if err := f.Sync(); err != nil {
			return fmt.Errorf("sync line %d: %w", last, err)
		}
		j.mu.Lock()
		j.last = last
		j.mu.Unlock()
		select {
		case <-cancel:
			return nil
		case <-tick.C:
		}
	}
}

// lastLine returns the number of the last complete line and the offset of its end.
func lastLine(content []byte) (number int64, end int) {
	end = bytes.LastIndexByte(content, '\n') + 1
	if end == 0 {
		return 0, 0
	}
	line := content[bytes.LastIndexByte(content[:end-1], '\n')+1 : end-1]
	first, _, _ := bytes.Cut(line, []byte(" "))
	number, _ = strconv.ParseInt(string(first), 10, 64)
	return number, end
}
